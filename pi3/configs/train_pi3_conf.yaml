# Stage 3: the confidence head alone, from the weights of stage 2. Needs sky.ckpt.
# The training command is under "Reproduce the paper" in pi3/README.md.
name: pi3_conf
data: {resolution: null}
val: {first: false}
model: {train_conf: true}
batch_size: 48
epochs: 20
