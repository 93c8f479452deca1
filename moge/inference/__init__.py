"""What infer.py needs: video input, meshes, and the files it writes."""
