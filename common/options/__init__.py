"""Option handling beyond parsing: help, presets, precedence, and settings stored with weights.

Of the other subfolders of common/, it imports only files/.
"""
