"""Code that inspects the script's frames, source and objects. Start with `source`."""
