"""The parts of elastic-train that must start without importing torch."""
