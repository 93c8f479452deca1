"""The fixed views, and the vector that tells the UNet the view and the domain of a row.

Camera axes are x right, y up, z towards the viewer. The views stand 45 or 90 degrees apart around
the object, but the published rig was turned and tilted when its poses were written down: so the
angles computed from them look odd. They are labels, with which the published weights were trained.
"""

import numpy as np

DOMAINS = ("normal", "color")  # in the order of a batch
# Degrees to the right on the ring of cameras
AZIMUTHS = {"front": 0, "front_right": 45, "right": 90, "back": 180, "left": 270, "front_left": 315}
VIEWS = tuple(AZIMUTHS)
# How the published rig was turned, in degrees, and the cosine and sine of its tilt
TURN, COS_TILT, SIN_TILT = 58.22004927, 0.49000356, 0.87172043

# The angles that the published sampler uses: rounded to half precision, radians.
ROUNDED_ELEVATION = (0.0, -0.2362, -0.1686, 0.5220, 0.6904, 0.3733)
ROUNDED_AZIMUTH = (0.0, 0.8125, 1.6934, 3.1406, 4.8359, 5.5859)


def view_names(num_views: int) -> tuple[str, ...]:
    """The views of a model with 1 to 6 views."""
    if not 1 <= num_views <= len(VIEWS):
        raise ValueError(f"num_views is {num_views}: it must be between 1 and {len(VIEWS)}")
    if num_views == 4:
        return ("front", "right", "back", "left")
    if num_views == 5:
        return ("front", "front_right", "right", "back", "left")
    return VIEWS[:num_views]


def camera_angles(condition_view: str, views: tuple[str, ...] = VIEWS) -> np.ndarray:
    """(V, 3) float32: 0, elevation (larger: lower), azimuth in [0, 2 pi) from the input's view."""
    theta0, phi0 = spherical(condition_view)
    angles = []
    for view in views:
        theta, phi = spherical(view)
        angles.append((0.0, theta - theta0, (phi - phi0) % (2 * np.pi)))
    return np.array(angles, np.float32)


def spherical(view: str) -> tuple[float, float]:
    """Angles of the camera's centre: from +z, and around z."""
    x, y, z = rotation(view)[2]
    return np.arctan2(np.hypot(x, y), z), np.arctan2(y, x)


def rotation(view: str) -> np.ndarray:
    """From the world's axes to the camera's, (3, 3)."""
    angle = np.radians(TURN - AZIMUTHS[view])
    turn = [[np.cos(angle), 0, np.sin(angle)], [0, 1, 0], [-np.sin(angle), 0, np.cos(angle)]]
    return turn @ np.array([[1, 0, 0], [0, COS_TILT, SIN_TILT], [0, -SIN_TILT, COS_TILT]])


def published_angles(num_views: int) -> np.ndarray:
    """(V, 3): what the published sampler has in place of `camera_angles`, for the first views."""
    table = np.stack((np.zeros(6), ROUNDED_ELEVATION, ROUNDED_AZIMUTH), 1)
    return table[:num_views].astype(np.float16).astype(np.float32)


def camera_vectors(angles: np.ndarray, domains: tuple[str, ...]) -> np.ndarray:
    """(D, V, 10) float32: sines, then cosines, of the angles (V, 3), is normal, is colour."""
    numbers = np.zeros((len(domains), len(angles), 5), np.float32)
    numbers[..., :3] = angles
    numbers[..., 3] = np.array(domains)[:, None] == "normal"
    numbers[..., 4] = 1 - numbers[..., 3]
    return np.concatenate((np.sin(numbers), np.cos(numbers)), -1)


def normal_rotations(condition_view: str, views: tuple[str, ...] = VIEWS) -> np.ndarray:
    """(V, 3, 3) float32: turn normals from each view's camera axes into the input picture's."""
    return np.array([rotation(condition_view) @ rotation(view).T for view in views], np.float32)
