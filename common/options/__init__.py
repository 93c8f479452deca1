"""A trainer's options: parsing, help, and the settings that are stored with weights."""
