"""The programs that the check starts. Each takes a JSON file as its argument."""
