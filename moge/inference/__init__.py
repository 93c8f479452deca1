"""Video input, meshes and output files for infer.py."""
