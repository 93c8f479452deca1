"""The published settings of the tracker at test time."""

# Memory slots for each TAP-Vid set
MEMORY_SIZE = {"davis": 20, "kinetics": 36, "robotap": 60, "rgb_stacking": 20}
