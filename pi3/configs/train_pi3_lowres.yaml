# Stage 1: images of 224x224; encoder and decoder from VGGT-1B.
# The training command is under "Reproduce the paper" in pi3/README.md.
name: pi3_lowres
data: {resolution: [224, 224]}
batch_size: 64
epochs: 80
