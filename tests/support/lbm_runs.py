"""A small data set and a training of LBM for several tests."""

from pathlib import Path

from runs import once, run, script


def clips(tmp_path_factory) -> Path:
    """Generated clips for training and validation; only to be read."""
    small = "--scenes 3 --size 64x96 --frames 6 --points 64 --val_scenes 2 --val_frames 6"
    words = (*small.split(), "--val_points", "16")
    make = lambda folder: script("-m", "synth", "lbm", folder, *words)
    return once(tmp_path_factory, "lbm_clips", make)


def trained(tmp_path_factory) -> Path:
    """The folder of a run of two steps on two ranks, by the official flags; only to be read."""
    data = clips(tmp_path_factory)

    def make(folder: Path) -> None:
        official = f"""lbm/train.py --config_path lbm/configs/tiny.yaml --movi_f_root {data}/movi_f
            --tapvid_root {data}/tapvid_davis.pkl --eval_dataset davis
            --epoch_num 150 --lr 5e-4 --wd 1e-5 --bs 1
            --model_save_path {folder} --N 16 --amp"""
        small = """--T 4 --input_size [64,96] --embed_dim 32 --min_points 4 --max_steps 2
            --validate_every 2 --validate_videos 2 --vis_every 2 --log_every 1"""
        run(*official.split(), *small.split(), ranks=2)

    return once(tmp_path_factory, "lbm_trained", make)
