"""One reader for each layout in which sequences are stored."""
