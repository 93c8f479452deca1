"""Every command with which the manual runs a system, in the manual's order, in a folder that has
small stand-ins for their inputs.
"""

import json
import re
import shlex
import shutil
from importlib import import_module
from pathlib import Path

import cv2
import lbm_runs
import numpy as np
import pi3_downloads
import pytest
import torch
from open_scenes import render_scene, write_wai
from pi3_scenes import small_scenes, write_co3d, write_folder, write_scannet
from pi3_walks import walk, write_colmap
from PIL import Image
from repetitions import one_of
from runs import ROOT, generated, manual_commands, metrics, readme_commands, run, script, section
from runs import share_once
from stereo_trees import forms, put
from systems import NAMES
from tiny_pi3 import NET, WIDTHS
from videos import make_video

from common.config import read
from common.files.tables import read_table
from common.images import read_image, write_image
from lbm.readers import load_pickle
from moge.readers import read_index
from pi3.model import Pi3, Pi3X
from pi3.nets.segformer import SegFormer
from stereo.calibration import read_camera
from stereo.codec import encode_pfm
from stereo.readers import list_pairs, read_truth, read_views

# Each system has a function that writes the inputs, and three tables:
STAND_INS = {}  # {pattern in a command: what replaces it}
SMALL = {}  # {pattern in a command: options to append}; later options override earlier ones
RESULTS = {}  # glob patterns of files that the commands must write

TRAINING = "--max_steps 1 --workers 0 --data.replay 0"
NOT_OWN = r"train\.py(?!.*own\.yaml)"  # one run of the data check is enough
LAUNCHER = r"^torchrun .*?(?=\b\w+/\w+\.py)"


def zip_up(folder: Path, archive: Path) -> None:
    """Write a folder's content as a stand-in for a download."""
    shutil.make_archive(str(archive).removesuffix(".zip"), "zip", folder)


# ------------------------------------------------------------------------------ lbm

STAND_INS["lbm"] = {" official": " workspace/lbm_tiny"}
SMALL["lbm"] = {
    "-m synth": "--scenes 2 --frames 8 --points 64 --val_scenes 1 --val_frames 4 --size 64x96",
    "train.py": f"""{TRAINING} --T 4 --N 16 --input_size [64,96] --min_points 4 --validate_videos 1
        --num_layers 2 --num_neighbors 4 --top_k_regions 4 --memory_size 4 --eval_memory_size 4
        --augment false --amp off --val.keep off --val.drawn 1 --embed_dim 32 --batch_size 1
        --total_batch_size null""",
    "torchrun.*train.py": "--total_batch_size 2",
    NOT_OWN: "--data.check false",
    "data.py convert": "--val 1 --frames 6",
    "data.py check": "--T 6 --input_size [64,96]",
    "eval.py": "--limit 1 --memory_size 4",
    "infer.py": "--memory_size 4 --max_frames 2 --grid 2",
}
RESULTS["lbm"] = ["data/packed/*", "tracks/tracks.npz", "out/lbm_scores.json"]


def lbm_inputs(place: Path, tmp_path_factory) -> None:
    clips = lbm_runs.clips(tmp_path_factory)
    shutil.copytree(clips / "movi_f", place / "data/kubric_lbm")
    (place / "download/tapvid_davis").mkdir(parents=True)
    shutil.copy(clips / "tapvid_davis.pkl", place / "download/tapvid_davis")
    zip_up(place / "download", place / "tapvid_davis.zip")
    for name, sequence in (("one", "0000"), ("two", "0001")):
        folder = place / "my_clips" / name
        shutil.copytree(clips / "movi_f" / sequence / "frames", folder / "frames")
        for path in folder.glob("frames/*"):  # other images than those of the first training
            write_image(path, 255 - read_image(path))
        truth = np.load(clips / "movi_f" / sequence / f"{sequence}.npy", allow_pickle=True).item()
        labels = {"tracks": truth["coords"].swapaxes(0, 1) - 0.5, "visible": ~truth["visibility"].T}
        np.savez(folder / "tracks.npz", frames=[f"{t:03d}.png" for t in range(6)], **labels)
    make_video(place / "clip.mp4", list(map(read_image, sorted((folder / "frames").iterdir()))))
    (place / "points.csv").write_text("0, 10, 20\n")


# ------------------------------------------------------------------------------ stereo

STAND_INS["stereo"] = {
    "model_best_bp2.pth": "workspace/stereo_tiny",
    LAUNCHER + "(?=stereo/train)": "python ",
}
SMALL["stereo"] = {
    "-m synth": "--scenes 2 --val_scenes 2 --size 64x96",
    "train.py": f"""{TRAINING} --model.vit_size null --model.max_disp 32 --model.volume_dim 8
        --model.hidden_dims [16,16,16] --model.n_gru_layers 2 --model.cnn_dims [16,24,32,40]
        --model.cnn_depths [1,1,1,1] --data.image_sizes [[64,64]] --accumulation 1 --train_iters 1
        --batch_size 1 --vis_every 0 --val.iters 1 --val.drawn 1 --total_batch_size null""",
    NOT_OWN: "--data.check false --val.datasets []",
    "train.py(?!.*(tiny.yaml --accumulation 2$|enable_ema))": "--ema false",
    "train.py(?!.*mixed_precision)": "--amp off",  # many processors are slow in bf16
    "v1.json": "--data.datasets.0.path data/fsd",
    "data.py textures": "--pairs 2",
    "data.py convert": "--val 1",
    "eval.py|infer.py": "--iters 1",
}
RESULTS["stereo"] = ["disparity/0001.pfm", "cloud/left.ply", "data/fsd_packed/shards.json"]
RESULTS["stereo"] += ["scores.json", "workspace/stereo_scratch/checkpoint/00000001.pt"]
RESULTS["stereo"] += ["out/disparity/left.pfm", "out/depth/left_depth.npy", "out/depth/left.ply"]
RESULTS["stereo"] += ["data/fsd/.index", "out/stereo_scores.json"]


def stereo_inputs(place: Path, tmp_path_factory) -> None:
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    pairs = generated(tmp_path_factory, "stereo", *options)
    shutil.copytree(pairs / "val", place / "data/fsd")
    for pair in list_pairs(pairs / "val"):
        views, truth = read_views(pair), read_truth(pair)
        own = place / "my_pairs" / pair.name
        for name, side, image in zip(("im0", "im1"), ("left", "right"), views, strict=True):
            write_image(place / f"data-H/MiddEval3/trainingH/{pair.name}/{name}.png", image)
            write_image(own / f"{side}.png", image)
            write_image(place / f"{side}.png", image)
        np.save(own / "disp_left.npy", truth)
        labels = place / "GT0-H/MiddEval3/trainingH" / pair.name
        put(labels / "disp0GT.pfm", encode_pfm(np.where(truth > 0, truth, np.inf)))
        put(labels / "mask0nocc.png", np.where(truth > 3, 255, 128).astype(np.uint8))
    for part in ("data-H", "GT0-H"):
        zip_up(place / part, place / f"MiddEval3-{part}.zip")
    mixture = (ROOT / "stereo/README.md").read_text().split("```yaml\n")[1].split("```")[0]
    (place / "my_data.yaml").write_text(mixture)
    layouts = forms(*views, truth.clip(8))
    for entry in read(place / "my_data.yaml").data.datasets[1:]:
        for path, content in layouts[entry.path.split("/")[1]][1].items():
            put(place / entry.path / path, content)
    for folder in (place / "data/sceneflow" / part for part in ("frames_finalpass", "disparity")):
        shutil.copytree(folder / "TRAIN", folder / "TEST")
    (place / "K.txt").write_text("100 0 63.5 0 100 47.5 0 0 1\n0.1\n")


# ------------------------------------------------------------------------------ moge

ENCODER = "{embed_dim: 48, depth: 2, num_heads: 2, img_size: 56}"
NARROW = "[64,32,16,8,8]"
HEADS = [f"--model.{name}_head" for name in ("points", "normal", "mask")]
STAND_INS["moge"] = {
    r" (official|model\.pt)\b": " workspace/moge_tiny",
    r"\S+/eval\.json": "sets.json",
}
SMALL["moge"] = {
    "-m synth": "--scenes 4 --val_scenes 1 --size 64x80",
    "train.py": f"""{TRAINING} --data.image_sizes [[56,42]] --batch_size 1 --accumulation 1
        --vis_every 0 --val.keep off --val.drawn 1 --total_batch_size null""",
    NOT_OWN: "--data.check false --val.datasets []",
    "v1.json": "--data.datasets '[{path: data/my_set, label_type: synthetic}]'",
    "train.py(?!.*v2.json)": f"""--model '{{encoder: dinov2_vits14, encoder_options: {ENCODER},
        intermediate_layers: 2, dim_proj: 32, dim_upsample: [32], remap_output: exp,
        num_tokens_range: [12, 20]}}'""",
    # The published network, narrow and on a small encoder
    "v2.json": f"""--model.encoder.dim_out 64 --model.neck.dim_in [66,2,2,2,2] --ema false
        --model.neck.dim_res_blocks {NARROW} --model.encoder.backbone dinov2_vits14
        --model.encoder.encoder_options '{ENCODER}' --model.encoder.intermediate_layers [0,1]
        --model.scale_head.dims [48,16,1] --model.num_tokens_range [12,12]
        --loss.synthetic.global.params.align_resolution 16
        --loss.synthetic.patch_64.params.num_patches 64"""
    + "".join(f" {head}.dim_in {NARROW} {head}.dim_res_blocks {NARROW}" for head in HEADS),
    "v[12].json": "--backbone_weights null --allow_random_backbone true",
    "convert my_rgbd": "--val 1",
    "eval.py": "--limit 1",
    "--benchmark": "--width 12 --height 9",
    "data/tiny.*--baselines": "--pictures look --depth_unit 1",
    "infer.py": "--num_tokens 12",
}
RESULTS["moge"] = ["geometry/a/pointcloud.ply", "geometry/panorama/distance.npy", "look/*.jpg"]
RESULTS["moge"] += ["look/**/pointcloud.ply", "workspace/debug/checkpoint/00000001_ema.pt"]
RESULTS["moge"] += ["out/geometry/cup/depth.npy", "out/geometry/walk/depth/*.npy", "bad.txt"]


def moge_inputs(place: Path, tmp_path_factory) -> None:
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    images = generated(tmp_path_factory, "moge", *options)
    public = [entry.path for entry in read(ROOT / "moge/configs/public.yaml").data.datasets[1:]]
    for name in ("data/my_set", "download/iBims-1", *public):
        shutil.copytree(images, place / name)
    zip_up(place / "download", place / "data/eval/iBims-1.zip")
    write_wai(place / "data/wai/blendedmvs/yard", render_scene(2))
    photo = read_image(images / "val/0000/image.jpg")
    write_image(place / "photos/a.jpg", photo)
    make_video(place / "walk.mp4", [photo, photo])
    write_image(place / "panorama.jpg", np.tile(photo, (1, 2, 1))[:, :128])
    for name, image in (("000", photo), ("001", photo[:, ::-1])):
        write_image(place / f"my_rgbd/color/{name}.jpg", image)
        put(place / f"my_rgbd/depth/{name}.png", np.full((64, 80), 1500, np.uint16))
    np.savetxt(place / "my_rgbd/intrinsics.txt", [[70, 0, 39.5], [0, 70, 31.5], [0, 0, 1]])
    sets = {"mine": {"path": "data/my_set", "split": ".val.txt", "width": 56, "height": 42}}
    (place / "sets.json").write_text(json.dumps(sets))


# ------------------------------------------------------------------------------ pi3

X_WIDTHS = {"metric_dim": 48, "metric_heads": 3, "conv_widths": [16, 16, 16]}
STAND_INS["pi3"] = {
    LAUNCHER: "python ",
    r" official(?= .*--colmap)": " small",  # no camera fits the points of random weights
    r" (official|model\.safetensors)\b": " model.pt",
    "checkpoint x ": "checkpoint x.pt ",
    "photos (--conditions my_sequences)/NAME": r"my_sequences/one/color \1/one",
}
SMALL["pi3"] = {
    "-m synth": "--scenes 1 --val_scenes 1 --frames 4 --size 120x160",
    "train.py": f"""{shlex.join(NET)} {TRAINING} val.keep=off log_every=1 batch_size=4
        data.image_num_range=[2,3] data.resolution=[56,42] val.resolution=[56,42] val.image_num=2
        load_vggt=false""",
    "train_pi3x": shlex.join(["init=model.pt", *(f"model.{it}={X_WIDTHS[it]}" for it in X_WIDTHS)]),
    NOT_OWN: "data.check=false",
    # The test list of this CO3D is its training list
    "train_pi3": "val.on_training=true val.samples.scannet=1 val.samples.co3d=1",
    "tiny.yaml": "val.samples.tartanair=2",
    "train.py(?!.*(train_pi3|tiny.yaml))": "val.samples.folder=2",
    "eval.py": "--width 56 --max_points 500 --min_frames 2",
    "infer.py": "--pixel_limit 3000 --chunk 2 --overlap 1",
    "demo/": "--interval 6",  # three of its images
}
RESULTS["pi3"] = ["scene/points.ply", "data/pi3_own/one", "data/pi3_own/val/two"]
RESULTS["pi3"] += ["pictures/one_map.png", "outputs/pi3x/checkpoint/00000001.pt"]
RESULTS["pi3"] += ["out/sequences.png", "out/scene/cameras.npz", "out/scene/colmap/sparse/0/*.bin"]


def pi3_inputs(place: Path, tmp_path_factory) -> None:
    scenes = small_scenes(tmp_path_factory)
    shutil.copytree(scenes, place / "data/tartanair")
    write_scannet(place / "data/scannet")
    co3d = write_co3d(place / "data/co3d")
    shutil.copy(co3d / "apple_train.jgz", co3d / "apple_test.jgz")
    write_folder(place / "my_sequences/one")
    photos = scenes / "scene000/scene000/Easy/P000/image_left"
    frames = [read_image(photos / f"{i % 3:06d}_left.png") for i in range(25)]
    make_video(place / "walk.mp4", [cv2.resize(frame, (96, 64)) for frame in frames])
    (place / "ckpts").mkdir()
    sky = place / "ckpts/segformer.b0.512x512.ade.160k.pth"
    torch.save({"state_dict": SegFormer().state_dict()}, sky)
    weights = Pi3(**WIDTHS, train_conf=True).state_dict()
    torch.save({"model": weights, "config": WIDTHS}, place / "model.pt")
    weights = Pi3X(**WIDTHS, **X_WIDTHS).state_dict()
    torch.save({"model": weights, "config": WIDTHS | X_WIDTHS}, place / "x.pt")
    frames = walk(4)
    write_colmap(place / "my_captures/one", frames[:2], "bin")
    write_colmap(place / "my_captures/two", frames[2:], "bin")
    pi3_downloads.sintel(place / "depth")
    (place / "images/training").mkdir(parents=True)
    (place / "depth/training/final").rename(place / "images/training/final")
    zip_up(place / "images", place / "MPI-Sintel-training_images.zip")
    zip_up(place / "depth", place / "MPI-Sintel-depth-training-20150305.zip")


# ------------------------------------------------------------------------------ mvdiff

STAND_INS["mvdiff"] = {
    r" (weights/sd-image-)?variations\b": " one/pipeline",
    " official": " workspace/mvdiff_tiny",
}
SMALL["mvdiff"] = {
    "-m synth": "--size 32x32 --scenes 5",
    "-m synth.*--mesh": "--scenes 1",
    "--config": f"""{TRAINING} --data.resolution 32 --val.objects 1 --val.train_objects 0 --amp off
        --val.steps 1 --val.guidance [1.0] --model.num_views 2 --batch_size 1 --accumulation 1
        --total_batch_size null --checkpointing false""",
    "tiny.yaml": "--model.block_out_channels 16,16,16",
    "--config(?!.*(tiny|own).yaml)": "--val.objects 0",  # those two have shown a validation
    "eval.py|infer.py": "--steps 1",
    "eval.py(?!.*--benchmark)": "--limit 1",
    "--benchmark": "--no-lpips",
    "--benchmark|data.py (check|convert|prepare)": "--resolution 32",
}
RESULTS["mvdiff"] = ["data/mvdiff_prepared/pack.json", "data/latents/*/*.npz", "scores.json"]
RESULTS["mvdiff"] += ["views/object.glb", "views/object/normals_000_back.png"]
RESULTS["mvdiff"] += ["out/views/object/grid.png", "out/mvdiff_scores.json"]
# Eight photographs of a turn; there are no renderings at 135 and 225 degrees
TURN = ("front", "front_right", "right", "back", "back", "back", "left", "front_left")
MESH = """mtllib spot.mtl
v 0 0 0\nv 1 0 0\nv 0 1 0\nv 0 0 1
vt 0 0\nvt 1 0\nvt 0 1
usemtl a
f 1/1 3/3 2/2\nf 1/1 2/2 4/3\nf 1/1 4/3 3/2\nf 2/1 3/2 4/3
"""


def mvdiff_inputs(place: Path, tmp_path_factory) -> None:
    renders = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    shutil.copytree(renders, place / "data/mvdiff")
    start = "python mvdiff/train.py --config mvdiff/configs/tiny.yaml --data.root data/mvdiff"
    start += " --pred_type mix --model.cd_attention_mid false --workspace one"
    run_small("mvdiff", start, place)
    lists = place / "data_lists"
    lists.mkdir()
    (lists / "lvis_uids_filter_by_vertex.json").write_text('["00000", "00001", "00002", "00003"]')
    (lists / "lvis_invalid_uids_nineviews.json").write_text('["00002"]')
    (place / "my_photos/owl").mkdir(parents=True)
    for number, view in enumerate(TURN):
        shutil.copy(
            renders / f"000/00001/rgb_000_{view}.png", place / f"my_photos/owl/{number}.png"
        )
    for name in ("my_meshes/avocado.obj", "my_meshes/spot.obj", "gso/bell/meshes/model.obj"):
        mesh = place / name
        mesh.parent.mkdir(parents=True, exist_ok=True)
        mesh.write_text(MESH)
        mesh.with_name("spot.mtl").write_text("newmtl a\nmap_Kd red.png\n")
        Image.new("RGB", (4, 4), (200, 40, 40)).save(mesh.with_name("red.png"))


# ------------------------------------------------------------------------------ all five

INPUTS = {"lbm": lbm_inputs, "stereo": stereo_inputs, "moge": moge_inputs, "pi3": pi3_inputs}
INPUTS["mvdiff"] = mvdiff_inputs
WITH_COMMANDS = {"stereo": "tiny.yaml", "pi3": "overfit.yaml", "mvdiff": "tiny.yaml"}


def run_small(name: str, command: str, place: Path) -> None:
    """`python` runs in this process, and torchrun as two real ones."""
    for pattern, stand_in in STAND_INS[name].items():
        command = re.sub(pattern, stand_in, command)
    extra = [options for pattern, options in SMALL[name].items() if re.search(pattern, command)]
    program, *given = shlex.split(re.sub(LAUNCHER, "python ", command))
    assert program == "python"
    words = [it for word in given for it in (sorted(place.glob(word)) if "*" in word else [word])]
    words += shlex.split(" ".join(extra))
    if command.startswith("torchrun"):
        run(*words, ranks=2, cwd=place)
    else:
        script(*words, cwd=place)


def commands_of(name: str) -> list[str]:
    """Those of the manual, and then the recipes for a CPU in a config's comments."""
    commands = share_once(manual_commands(name))
    if name in WITH_COMMANDS:
        text = (ROOT / name / "configs" / WITH_COMMANDS[name]).read_text()
        recipes = re.findall(r"^#   (python .*)", text, re.M)
        assert recipes
        commands += recipes
    return [text for text in commands if not text.startswith(("hf download ", "curl "))]


def last_workspace(name: str, title: str) -> tuple[str, str]:
    """The workspace that a README's section trains last, and the section's commands."""
    text = "\n".join(readme_commands(ROOT / name / "README.md", title))
    return re.findall(r"--workspace (\S+)", text)[-1], text


def results_in(path: Path) -> dict:
    return json.loads(path.read_text())["results"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm"))
def test_every_command_runs(name, tmp_path, tmp_path_factory, monkeypatch):
    if name == "mvdiff":
        monkeypatch.setattr("mvdiff.inference.mesh._fit.COARSE_STEPS", 2)
        monkeypatch.setattr("mvdiff.inference.mesh._fit.FINE_STEPS", 1)
    for folder in (name, "demo"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    INPUTS[name](tmp_path, tmp_path_factory)
    for command in commands_of(name):
        run_small(name, command, tmp_path)
    for pattern in (*RESULTS[name], f"out/{name}_check.png"):
        assert list(tmp_path.glob(pattern)), pattern

    # A published recipe is scored at its last step, and a fine-tuning at its best. Both export
    paper, text = last_workspace(name, "Reproduce the paper")
    last = f"{paper}/checkpoint/latest.pt"
    assert f"{name}/eval.py --checkpoint {last} --benchmark " in text
    script(f"{name}/tools/convert.py", "-i", last, "-o", "out/paper/", cwd=tmp_path)
    own, text = last_workspace(name, "Fine-tune")
    assert re.search(rf"{name}/eval.py --checkpoint (official )?{own} ", text)
    assert f"convert.py -i {own} " in text
    assert any(key.startswith("val") for key in metrics(tmp_path / own)[1])
    for folder in (tmp_path / "out/paper", tmp_path / f"out/{name}_own"):
        assert (folder / "README.md").exists()
        assert import_module(f"{name}.weights").load_model(str(folder)) is not None

    converted = tmp_path / f"data/{name}_own"
    if name == "lbm":
        assert [path.name for path in (converted / "kubric").glob("[!.]*")] == ["one_0000"]
        assert list(load_pickle(converted / "tapvid_davis.pkl")) == ["two"]
    elif name == "stereo":
        assert [len(list_pairs(converted / part)) for part in ("train", "val")] == [1, 1]
    elif name == "moge":
        assert read_index(converted, ".train.txt") == ["my_rgbd/000"]
        assert read_index(converted, ".val.txt") == ["my_rgbd/001"]
        assert "constant plane" in results_in(tmp_path / "scores.json")["moge"]
        assert "mine" in results_in(tmp_path / "benchmarks.json")
        assert "depth_scale_invariant.rel" in (tmp_path / "out/moge_scores.json").read_text()


def test_the_input_files_that_the_manual_shows_are_read(tmp_path):
    def shown(title: str, start: str) -> Path:
        text = re.search(rf"```text\n({start}.*?)```", section("evaluation", title), re.S)
        assert text
        (tmp_path / "shown.txt").write_text(text[1])
        return tmp_path / "shown.txt"

    camera = read_camera(shown("Predict disparity", r"\d"), size=(1280, 720))
    assert camera == {"fx": 700, "fy": 700, "cx": 639.5, "cy": 359.5, "doffs": 0, "baseline": 0.12}
    points = read_table(shown("Track points", "frame"), 3, ("frame", "x", "y"))
    assert points.tolist() == [[0, 120.5, 80.5], [12, 300.5, 210.5]]
