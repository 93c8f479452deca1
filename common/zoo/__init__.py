"""Pretrained weights: finding, downloading, describing and adapting them.
Of the other subfolders, it imports runtime/, files/ and options/.
"""
