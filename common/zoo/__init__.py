"""Pretrained weights: finding, downloading, describing and adapting them.

This package depends on runtime/, files/ and options/, and on no other subfolder.
"""
