"""Data sets on disk: the layouts that several trainers read, and checks of their content."""
