"""Resuming: the run metadata in a checkpoint, and the rules for when a command resumes that run.

Of the other subfolders of common/, it imports only files/, options/, runtime/ and zoo/.
"""
