"""What a checkpoint records about its run, and whether a command resumes that run.
Of the other subfolders, it imports files/ and zoo/.
"""
