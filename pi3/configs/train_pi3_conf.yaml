# Stage 3: train only the confidence head, starting from stage 2. Requires sky.ckpt.
# The training command is under "Reproduce the paper" in pi3/README.md.
name: pi3_conf
data: {resolution: null}
val: {first: false}
model: {train_conf: true}
batch_size: 48
epochs: 20
