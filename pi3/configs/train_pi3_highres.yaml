# Stage 2: images of 100,000 to 255,000 pixels, from the weights of stage 1.
# The training command is under "Reproduce the paper" in pi3/README.md.
name: pi3_highres
data: {resolution: null}
val: {first: false}
batch_size: 24
epochs: 80
