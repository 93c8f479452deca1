"""Rules for options beyond parsing them: help, presets, precedence, settings stored with weights.
Imports no other subfolder.
"""
