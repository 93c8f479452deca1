from .readers import load_npy, load_pickle
