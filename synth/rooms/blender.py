"""Renders a scene (meshes, materials, lamps, sky) to linear RGB with Blender's Cycles on a CPU.

The only file that needs the package bpy, which is under the GPL.
"""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import bpy
import numpy as np
from mathutils import Matrix, Vector

from synth.rooms.light import Setting
from synth.rooms.shapes import Part
from synth.rooms.surfaces import FINISHES, pattern, photograph
from synth.scene import Body, Camera


def _image(name: str, pixels: np.ndarray) -> bpy.types.Image:
    """Converts float32 `pixels` (H, W, 3 or 4), bottom row first, to a raw-data Blender image."""
    h, w = pixels.shape[:2]
    image = bpy.data.images.new(name, w, h, alpha=True, float_buffer=True, is_data=True)
    full = np.ones((h, w, 4), np.float32)
    full[..., : pixels.shape[2]] = pixels
    image.alpha_mode = "CHANNEL_PACKED"
    image.pixels.foreach_set(full.ravel())
    return image


@cache
def _stains() -> bpy.types.Image:
    return _image("stains", pattern("stains"))


@cache
def material(finish: str, photo: Path | None) -> bpy.types.Material:
    """Builds the Blender material for `finish`, a surface type in FINISHES.

    Colours and UV coordinates come from the mesh. photo: an image that replaces the texture.
    """
    look = FINISHES[finish]
    made = bpy.data.materials.new(finish)
    made.use_nodes = True
    tree = made.node_tree
    tree.nodes.clear()
    node = lambda kind: tree.nodes.new("ShaderNode" + kind)
    join = tree.links.new
    tint, uv = node("VertexColor"), node("UVMap")
    tint.layer_name = "tint"
    shader = node("BsdfPrincipled")
    shader.inputs["Roughness"].default_value = look.rough
    shader.inputs["Metallic"].default_value = look.metal
    shader.inputs["Coat Weight"].default_value = look.coat
    colour = tint.outputs["Color"]

    def times(
        first: bpy.types.NodeSocket, second: bpy.types.NodeSocket, share: float = 1.0
    ) -> bpy.types.NodeSocket:
        product = node("Mix")
        product.data_type, product.blend_type = "RGBA", "MULTIPLY"
        product.inputs["Factor"].default_value = share
        join(first, product.inputs[6])
        join(second, product.inputs[7])
        return product.outputs[2]

    def shown(image: bpy.types.Image, tile: float) -> bpy.types.Node:
        scale, picture = node("Mapping"), node("TexImage")
        scale.inputs["Scale"].default_value = [1 / tile] * 3
        picture.image = image
        join(uv.outputs["UV"], scale.inputs["Vector"])
        join(scale.outputs["Vector"], picture.inputs["Vector"])
        return picture

    if look.pattern != "plain":
        pixels = photograph(photo) if photo else None
        pixels = pattern(look.pattern) if pixels is None else pixels
        picture = shown(_image(f"{finish} {photo or ''}", pixels), look.tile or 1)
        colour = times(colour, picture.outputs["Color"])
        if look.tile:
            stains = shown(_stains(), 5.3 * look.tile).outputs["Color"]
            colour = times(colour, stains, look.stains)
        if look.bump:
            bump = node("Bump")
            bump.inputs["Distance"].default_value = look.bump
            join(picture.outputs["Alpha"], bump.inputs["Height"])
            join(bump.outputs["Normal"], shader.inputs["Normal"])
    join(colour, shader.inputs["Base Color"])
    if look.glow:
        join(colour, shader.inputs["Emission Color"])
        shader.inputs["Emission Strength"].default_value = look.glow
    surface = shader.outputs["BSDF"]
    if look.thin:
        through, mix = node("BsdfTranslucent"), node("MixShader")
        mix.inputs["Fac"].default_value = look.thin
        join(colour, through.inputs["Color"])
        join(surface, mix.inputs[1])
        join(through.outputs["BSDF"], mix.inputs[2])
        surface = mix.outputs["Shader"]
    join(surface, node("OutputMaterial").inputs["Surface"])
    return made


def _mesh(bodies: list[Body], posed: bool, photos: dict[str, Path]) -> bpy.types.Mesh:
    """Merges the rigid objects `bodies` into one Blender mesh, in world coordinates if `posed`."""
    parts: list[Part] = []
    points, triangles, count = [], [], 0
    for body in bodies:
        rotation, position = body.pose(0.0) if posed else (np.eye(3), np.zeros(3))
        for part in body.parts:
            parts.append(part)
            points.append(part.points @ rotation.T + position)
            triangles.append(part.triangles + count)
            count += len(part.points)
    corners = np.concatenate(triangles)
    mesh = bpy.data.meshes.new("things")
    mesh.vertices.add(count)
    mesh.loops.add(corners.size)
    mesh.polygons.add(len(corners))
    mesh.vertices.foreach_set("co", np.concatenate(points).astype(np.float32).ravel())
    mesh.loops.foreach_set("vertex_index", corners.astype(np.int32).ravel())
    mesh.polygons.foreach_set("loop_start", np.arange(0, corners.size, 3, dtype=np.int32))
    names = sorted({part.finish for part in parts})
    for name in names:
        mesh.materials.append(material(name, photos.get(name)))
    slots = np.concatenate([np.full(len(p.triangles), names.index(p.finish)) for p in parts])
    mesh.polygons.foreach_set("material_index", slots.astype(np.int32))
    mesh.polygons.foreach_set("use_smooth", np.concatenate([part.smooth for part in parts]))
    # Offset each part's UVs so that it shows a different piece of its pattern, except for prints
    shift = lambda i, part: (0.618 * i % 1) * 7.3 if FINISHES[part.finish].tile else 0.0
    uv = np.concatenate([part.uv + shift(i, part) for i, part in enumerate(parts)])
    mesh.uv_layers.new(name="uv").data.foreach_set("uv", uv.astype(np.float32).ravel())
    colour = np.concatenate([part.colour for part in parts])
    colour = np.repeat(np.concatenate([colour, np.ones((len(colour), 1))], 1), 3, 0)
    tint = mesh.color_attributes.new("tint", "FLOAT_COLOR", "CORNER")
    tint.data.foreach_set("color", colour.astype(np.float32).ravel())
    mesh.update(calc_edges=True)
    return mesh


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Silences stdout at the file descriptor, where Blender's native code logs every image."""
    kept, nothing = os.dup(1), os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, 1)
    try:
        yield
    finally:
        os.dup2(kept, 1)
        os.close(kept)
        os.close(nothing)


class Stage:
    """A scene loaded into Blender, which can be rendered from any camera at any time."""

    def __init__(self, setting: Setting, photos: dict[str, Path]) -> None:
        """photos: {material name: image file that replaces its procedural texture}."""
        self.scene = bpy.context.scene
        for objects in (bpy.data.objects, bpy.data.meshes, bpy.data.lights, bpy.data.cameras):
            for old in list(objects):
                objects.remove(old)
        still = [body for body in setting.bodies if not body.moving]
        self._add(_mesh(still, True, photos))
        moving = [body for body in setting.bodies if body.moving]
        self.moving = [(body, self._add(_mesh([body], False, photos))) for body in moving]
        for lamp in setting.lamps:
            light = bpy.data.lights.new("lamp", lamp.kind)
            light.energy, light.color = lamp.power, lamp.colour
            if lamp.kind == "AREA":
                light.shape, light.size, light.size_y = "RECTANGLE", *lamp.size
            elif lamp.kind == "SUN":
                light.angle = lamp.size[0]
            way = Vector(lamp.towards).to_track_quat("-Z", "Y").to_matrix().to_4x4()
            shining = self._add(light)
            shining.matrix_world = Matrix.Translation(Vector(lamp.at)) @ way
            shining.visible_camera = False
        self.camera = self._add(bpy.data.cameras.new("camera"))
        self.scene.camera = self.camera
        self._sky(setting.sky)
        self._settings()

    def _add(self, data: bpy.types.ID) -> bpy.types.Object:
        thing = bpy.data.objects.new("thing", data)
        self.scene.collection.objects.link(thing)
        return thing

    def _sky(self, pixels: np.ndarray) -> None:
        for world in list(bpy.data.worlds):
            bpy.data.worlds.remove(world)
        for image in [image for image in bpy.data.images if image.name.startswith("sky")]:
            bpy.data.images.remove(image)
        world = self.scene.world = bpy.data.worlds.new("sky")
        world.use_nodes = True
        tree = world.node_tree
        picture = tree.nodes.new("ShaderNodeTexEnvironment")
        picture.image = _image("sky", pixels)
        tree.links.new(picture.outputs["Color"], tree.nodes["Background"].inputs["Color"])
        # The default importance sampling map would take 3 s per scene
        world.cycles.sampling_method, world.cycles.sample_map_resolution = "MANUAL", 128

    def _settings(self) -> None:
        render, cycles = self.scene.render, self.scene.cycles
        render.engine, render.threads_mode, render.threads = "CYCLES", "FIXED", 1
        render.use_persistent_data = True
        render.image_settings.file_format, render.image_settings.color_depth = "OPEN_EXR", "32"
        cycles.device, cycles.use_adaptive_sampling = "CPU", False
        cycles.use_denoising, cycles.denoising_prefilter = True, "FAST"
        cycles.max_bounces, cycles.sample_clamp_indirect, cycles.blur_glossy = 5, 6.0, 1.0
        cycles.caustics_reflective = cycles.caustics_refractive = cycles.use_light_tree = False

    def draw(self, camera: Camera, time: float, samples: int, focus: float = 0.0) -> np.ndarray:
        """Renders linear RGB (H, W, 3) float32 from `camera` at `time`.

        focus: the focus distance in metres; 0 disables depth of field.
        """
        for body, thing in self.moving:
            pose = np.eye(4)
            pose[:3, :3], pose[:3, 3] = body.pose(time)
            thing.matrix_world = Matrix(pose.tolist())
        lens, render = self.camera.data, self.scene.render
        render.resolution_x, render.resolution_y = camera.width, camera.height
        lens.sensor_fit, lens.sensor_width = "HORIZONTAL", 36
        lens.lens = camera.fx * 36 / camera.width
        lens.shift_x = (camera.width / 2 - camera.cx) / camera.width
        lens.shift_y = (camera.cy - camera.height / 2) / camera.width
        lens.clip_start, lens.clip_end = 0.01, 1000
        lens.dof.use_dof = focus > 0
        lens.dof.focus_distance, lens.dof.aperture_fstop = max(focus, 0.1), 5.6
        # Blender's cameras look along -z, with y up
        self.camera.matrix_world = Matrix((camera.cam_to_world @ np.diag([1, -1, -1, 1])).tolist())
        self.scene.cycles.samples = samples
        with tempfile.TemporaryDirectory() as folder:
            render.filepath = str(Path(folder) / "light.exr")
            with _quiet():
                bpy.ops.render.render(write_still=True)
            image = bpy.data.images.load(render.filepath)
            pixels = np.empty(camera.width * camera.height * 4, np.float32)
            image.pixels.foreach_get(pixels)
            bpy.data.images.remove(image)
        return pixels.reshape(camera.height, camera.width, 4)[::-1, :, :3]
