"""Renders rooms, streets and gardens as single views, stereo pairs, sequences or video clips.

The outputs have the same keys and types as those of the toy scene generators: synth/moge.py,
stereo.py, pi3.py and lbm.py.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from synth.lbm import with_tracks
from synth.moge import with_unknown
from synth.pi3 import random_camera
from synth.rooms import photo, truth, views
from synth.rooms.indoors import room
from synth.rooms.light import Setting
from synth.rooms.outdoors import garden, land, street
from synth.rooms.shapes import Rng
from synth.rooms.truth import Triangles, triangles_at
from synth.scene import Camera
from synth.stereo import second_camera, with_truth
from synth.world import make_camera, rng_of

Size = tuple[int, int]  # height and width
Range = tuple[float, float]
STREAM = 1000  # offset that separates these random streams from the toy scenes'
PLACES = {room: 0.64, street: 0.14, garden: 0.13, land: 0.09}


def random_setting(rng: Rng, kinds: tuple[str, ...] = ()) -> Setting:
    """Returns a random scene of one of `kinds`, such as "street", or of any kind if it is empty."""
    makers = [make for make in PLACES if not kinds or make.__name__ in kinds]
    shares = np.array([PLACES[make] for make in makers])
    return makers[int(rng.choice(len(makers), p=shares / shares.sum()))](rng)


@dataclass(frozen=True)
class Rooms:
    """Renders scenes.

    samples: rays per pixel.
    photos: image files to show in picture frames and on televisions.
    places: the kinds of scene to generate; empty for all kinds.
    """

    samples: int = 4
    photos: tuple[Path, ...] = ()
    places: tuple[str, ...] = ()

    def _film(
        self,
        setting: Setting,
        cameras: list[Camera],
        times: list[float] | np.ndarray,
        rng: Rng,
        blurred: bool = False,
    ) -> list[dict]:
        """Renders a frame for each of `cameras` and `times`: RGB and ground truth, as scene.render.

        All frames share the same simulated camera settings, such as white balance and noise level.
        blurred: add depth of field, focused on the image centre.
        """
        from synth.rooms.blender import Stage  # needs bpy

        stage = Stage(setting, {f"print{i}": file for i, file in enumerate(self.photos)})
        film, exposure, focus, frames = photo.Film(rng), 0.0, 0.0, []
        for camera, time in zip(cameras, times, strict=True):
            frame = truth.frame(triangles_at(setting.bodies, time), camera)
            if blurred:
                h, w = camera.height, camera.width
                middle = frame["depth"][h // 3 : -h // 3, w // 3 : -w // 3]
                focus = min(float(np.median(middle)), 50)
            light = stage.draw(camera, time, self.samples, focus)
            wanted = photo.meter(light, film)
            exposure = (exposure + wanted) / 2 if exposure else wanted  # adapts gradually
            frames.append({**frame, "rgb": photo.develop(light, film, exposure, rng)})
        return frames

    def _find_place(self, seed: int, index: int, stream: int) -> tuple[Rng, Setting, Triangles]:
        """Builds a random scene. Returns (rng, scene, triangles).

        The triangles are for a fast search for viewpoints, and include only a tenth of the foliage.
        """
        rng = rng_of(seed, index, STREAM + stream)
        setting = random_setting(rng, self.places)
        return rng, setting, triangles_at(setting.bodies, 0.0, 10)

    def view(self, seed: int, index: int, size: Size, unknown: float, stream: int) -> dict:
        """Renders one image with depth and intrinsics, in the format of synth.moge.view."""
        rng, setting, outline = self._find_place(seed, index, stream)
        lens = partial(make_camera, size, np.deg2rad(rng.uniform(35, 95)))
        camera = views.find(rng, setting, outline, lens)
        (frame,) = self._film(setting, [camera], [0.0], rng, rng.random() < 0.3)
        return with_unknown(frame, unknown, rng)

    def pair(self, seed: int, index: int, size: Size, near: Range, stream: int) -> dict:
        """Renders a stereo pair with disparities, in the format of synth.stereo.pair."""
        rng, setting, outline = self._find_place(seed, index, stream)
        lens = partial(make_camera, size, np.deg2rad(rng.uniform(40, 80)))
        camera = views.find(rng, setting, outline, lens)
        depth = truth.frame(triangles_at(setting.bodies, 0.0), camera)["depth"]
        baseline, other = second_camera(camera, depth, near, rng)
        left, right = self._film(setting, [camera, other], [0.0, 0.0], rng)
        return with_truth(left, right, (camera, other), baseline, partial(setting.sees, 0.0))

    def sequence(
        self,
        seed: int,
        index: int,
        frames: int,
        stream: int,
        size: Size,
        fov: Range | None = None,
        roll: float = 0.0,
    ) -> list[dict]:
        """Renders a static scene along a camera path, in the format of synth.pi3.views."""
        rng, setting, outline = self._find_place(seed, index, stream)
        lens = random_camera(rng, size, fov)
        drift = 0.45 if fov else 0.12
        times = np.linspace(0, 1, frames)
        cameras = views.walk(rng, setting, outline, lens, times, 0.9, drift, np.deg2rad(roll))
        return self._film(setting, cameras, [0.0] * frames, rng)

    def clip(
        self,
        seed: int,
        index: int,
        size: Size,
        frames: int,
        points: int,
        stream: int = 0,
        first: float = 0.7,
    ) -> dict:
        """Renders a video with moving objects and point tracks, in the format of synth.lbm.clip."""
        rng, setting, outline = self._find_place(seed, index, stream)
        lens = partial(make_camera, size, np.deg2rad(rng.uniform(40, 80)))
        times = np.linspace(0, 1, frames)
        cameras = views.walk(rng, setting, outline, lens, times, 0.45)
        setting.bodies += views.movers(rng, cameras[0], outline)
        shown = self._film(setting, cameras, times, rng)
        rng = rng_of(seed, index, STREAM + stream + 100)
        return with_tracks(shown, setting, cameras, times, points, rng, first)
