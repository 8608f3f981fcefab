"""The state that a script keeps outside its model and optimizer. Start with `walk`."""
