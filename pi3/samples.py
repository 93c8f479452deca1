"""Constants of training samples, in a module that imports no data set code."""

# Built-in keys of samples and batches, which a user's extra keys must not use
BATCH_KEYS = frozenset(
    {"images", "depth", "intrinsics", "poses", "has_normals", "has_depth", "in_metres"}
    | {"sequence", "frames", "path", "set", "position", "bad", "local_points", "mask"}
    | {"uses", "given_depth", "units", "pose_noise", "conditions", "with_depth", "with_pose"}
)
VALIDATION_SIZE = 518, 336  # default (width, height) if the training resolution varies
