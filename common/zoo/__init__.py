"""Pretrained weights: finding, downloading, describing and adapting them."""
