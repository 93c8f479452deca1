"""A shared config file has a value for a feature, and one arm of an ablation turns that feature
off. No rule of `refuse_idle` may refuse the arm. But if the section of `init` only sets another
value, which leaves the file's without effect, the row ends with `refused`.
"""

from importlib import import_module

import pytest
from pi3_walks import walk, write_sequence
from runs import call, script
from short_runs import NARROW, Started
from short_runs import command as command
from systems import tiny_data

from common.command_line import refuse_idle
from common.options import Schema
from common.pretrained import ENCODER

pytestmark = pytest.mark.expensive

# system | the shared file | the arm. With `init`, the recipe is own.yaml, otherwise tiny.yaml.
# {data} is the generated folder. The rules of common/ are tried in one folder. Each row takes
# nearly a second, so those without a + are slow.
TABLE = """
stereo | ema_decay=0.9713 ema_warmup=false | ema=false
+ mvdiff | ema_decay=0.9713 | ema=false
lbm | lora=2 lora_layers=['*attn*'] | lora=null
lbm | lora=2 lora_layers=['*attn*'] | lora=0
lbm | data.replay=0.3 data.replay_from={data} | data.replay=0
lbm | allow_random_backbone=true | init=small
lbm | epochs=77 | steps=5
lbm | val.videos=3 val.select_by=delta_avg val.keep_within=0.13 patience=7 | val=null

lbm | encoder_lr=0.00013 | freeze_encoder=true
+ lbm | encoder_lr=0.00013 | backbone_lr=0
lbm | encoder_lr=0.00013 | trained_stages=0
lbm | encoder_lr=0.00013 | lora=2
lbm | data.augment=true data.aug_scale=0.37 data.max_stride=3 | data.augment=false
lbm | backbone_lr=0.37 trained_stages=2 | lora=2
lbm | trained_stages=2 | freeze_encoder=true
lbm | trained_stages=2 | encoder_lr=0
lbm | bn=train | backbone_lr=0
lbm | bn=train | trained_stages=2
+ lbm | bn=train | init=base
lbm | loss.visibility=0.37 loss.uncertainty=0.37 | train_visibility=false
lbm | data.whole_frame=true data.stretch_above=1.7 | data.whole_frame=false

stereo | encoder_lr=0.00013 | freeze_encoder=true
stereo | loss.stereo.sequence.params.gamma=0.77 | loss.stereo.sequence.weight=0 train_iters=2
stereo | loss.stereo.sequence.params.gamma=0.77 | train_iters=1
+ stereo | loss.stereo.sequence.params.gamma=0.77 | init=small | refused
+ stereo | data.replay=0.3 loss.replay.a=TERM | data.replay=0
+ stereo | data.datasets=TWO loss.other.a=TERM | data.datasets.1.weight=0
stereo | data.image_augmentation=[eraser] data.erase_scale=0.37 | data.image_augmentation=[]
stereo | data.stereo_augmentation=true data.flip_probability=0.37 | data.stereo_augmentation=false
stereo | data.erase_scale=0.37 | data.datasets.0.image_augmentation=[]
stereo | data.erase_scale=0.37 | init=small | refused
stereo | data.image_augmentation=[eraser] | data.datasets.0.image_augmentation=[]
stereo | data.aspect_ratio_range=[1.1,1.7] | data.image_sizes=[[64,32]]
stereo | data.aspect_ratio_range=[1.1,1.7] | init=small | refused
stereo | amp=on amp_dtype=fp16 | amp=off
stereo | optimizer.no_decay_1d=false | weight_decay=0
stereo | val.pairs=3 val.iters=3 | val=null
stereo | lr=0.00037 | lr_scheduler={type:OneCycleLR,params:{max_lr:0.01,total_steps:1000}}

moge | encoder_lr=0.00013 | freeze_encoder=true
moge | encoder_lr=0.00013 | init=base
moge | optimizer.params=GROUPS | freeze_encoder=true
moge | optimizer.params=GROUPS | lora=2
+ moge | optimizer.params=FACTORS lora=2 | lora=null
moge | encoder_lr=0.00013 | lr_scheduler.params.lr_lambda=['1','0']
moge | data.area_range=[3000,4000] data.aspect_ratio_range=[1.1,1.7] | data.image_sizes=[[56,42]]
+ moge | data.area_range=[3000,4000] | init=small | refused
moge | low_resolution_training_steps=37 | model.num_tokens_range=[12,12]
+ moge | low_resolution_training_steps=37 | init=small
moge | loss.synthetic.patch_4.params.level=3 | loss.synthetic.patch_4.weight=0
+ moge | loss.synthetic.global.weight=0.37 | init=small data.replay=0
moge | data.datasets=LIDAR loss.lidar.global.weight=0.37 | data.datasets.1.weight=0
moge | data.datasets=LIDAR loss.lidar.global.weight=0.37 | data.datasets.1.label_type=synthetic
+ moge | data.replay=0.3 data.replay_label_type=lidar loss.lidar.global.weight=0.37 | data.replay=0
moge | loss.sfm.mask.weight=0.37 | init=base preserve=[mask]
moge | loss.sfm.metric_scale.weight=0.37 | init=base model.scale_head=null init_allow=[scale_head]
+ moge | loss.sfm.metric_scale={function:metric_scale_loss,weight:0.37} | init=small
moge | data.center_augmentation=0.37 | data.datasets.0.center_augmentation=0
moge | val.images=3 | val=null
moge | data.datasets.0.path=nowhere val.images=3 | data={data}

pi3 | encoder_lr=0.00013 | freeze_encoder=true
pi3 | encoder_lr=0.00013 | init=small CONFIDENCE conf_freeze=true
+ pi3 | lr=0.00037 | lora=2 lora_layers=[encoder.*]
pi3 | load_vggt=true | init=small
pi3 | data.tartanair.test_root={data}/val val.image_num=3 | val=null
pi3 | data.weights.wai=1 data.wai.half_pixel=true | data.weights.wai=0
+ pi3 | val.samples.wai=2 data.wai.half_pixel=true | val=null
pi3 | val.samples.wai=2 data.wai.half_pixel=true | val.samples.wai=0
pi3 | data.pixel_count_range=[1000,2000] data.num_resolution=3 | data.resolution=[42,28]
pi3 | data.pixel_count_range=[1000,2000] | init=small | refused
pi3 | data.aug_focal=0.77 data.aug_crop=7 | data.augment=false
pi3 | loss.points=0.37 model.use_global_points=true | model.network=pi3x PI3X
pi3 | loss.metric=0.37 conditions.rays=0.37 | model.network=pi3
+ pi3 | loss.metric=0.37 conditions.rays=0.37 | init=small
pi3 | loss.global_points=0.37 | model.use_global_points=false
pi3 | loss.confidence=0.37 conf_target=exp | model.train_conf=false
pi3 | loss.confidence=0.37 | init=small
+ pi3 | loss.confidence=0.37 | init=small CONFIDENCE preserve=[confidence]
pi3 | loss.normals=0.37 | init=small CONFIDENCE conf_freeze=true
pi3 | model.num_dec_blk_not_to_checkpoint=1 | checkpointing=false
pi3 | model.enc_num_registers=3 | model.enc_registers=false
pi3 | betas=[0.77,0.999] | cycle_momentum=true

mvdiff | val.root={data} val.steps=3 | val.objects=0
mvdiff | val.root={data} val.steps=3 | val=null
mvdiff | camera_lr=3.7 | trainable_modules=[joint_mid]
mvdiff | camera_lr=3.7 | lora=2
mvdiff | noise.drop_type=drop_joint | noise.drop_rate=0
mvdiff | noise.drop_type=drop_joint noise.drop_rate=0.37 | noise.drop_conditions=false
mvdiff | noise.timestep_sharing=row loss.snr_gamma=3.7 | noise.one_step=true
+ mvdiff | loss.snr_gamma=3.7 | init=base | refused
mvdiff | loss.snr_rule=paper | loss.snr_gamma=null
mvdiff | model.sparse_mv_attention=true | model.multiview_attention=false
mvdiff | warmup_steps=37 | lr_scheduler=constant
"""
LONG = {
    "TERM": "{function:initial_disparity_loss}",
    "TWO": "[{path:'{data}/train'},{path:'{data}/val',label_type:other}]",
    "LIDAR": "[{path:'{data}',label_type:synthetic},{path:'{data}',label_type:lidar}]",
    "GROUPS": "[{params:{exclude:[backbone.*]},lr:0.01},{params:{include:[backbone.*]},lr:0.037}]",
    "FACTORS": "[{params:{include:['*lora_*']},lr:0.037},{lr:0.01}]",
    "CONFIDENCE": "model.train_conf=true init_allow=[conf*]",
    "PI3X": "model.train_conf=true conf_freeze=false sky.ckpt=null"
    " model.metric_dim=48 model.metric_heads=3 model.conv_widths=[64,32,32]",
}
ROWS = [line for line in TABLE.splitlines() if line]
ROWS = [it[2:] if it[0] == "+" else pytest.param(it, marks=pytest.mark.slow) for it in ROWS]


def options_in(text: str, data) -> dict[str, str]:
    for name, value in LONG.items():
        text = text.replace(name, value)
    pairs = (word.split("=") for word in text.split())
    return {key: value.replace(":", ": ").replace("{data}", str(data)) for key, value in pairs}


@pytest.mark.parametrize("row", ROWS)
def test_an_arm_may_turn_off_what_the_shared_file_configures(
    row, command, tmp_path, tmp_path_factory, monkeypatch, request
):
    name, *columns = row.removesuffix(" | refused").split(" | ")
    data = tiny_data(tmp_path_factory, name)
    shared, arm = (options_in(text, data) for text in columns)
    trainer = import_module(f"{name}.train")

    def refuse_and_stop(*arguments):
        refuse_idle(*arguments)
        raise Started

    monkeypatch.setattr(trainer, "refuse_idle", refuse_and_stop)
    file = tmp_path / "shared.yaml"
    file.write_text("".join(f"{key}: {value}\n" for key, value in shared.items()))
    if "init" in arm:
        if (name, arm["init"]) == ("moge", "base"):
            request.getfixturevalue("fetch")(ENCODER)
        if name == "pi3":  # own.yaml takes plain sequences
            data = write_sequence(tmp_path / "train/one", walk(8)[:3]).parent
        words = ["--config", f"{name}/configs/own.yaml", f"data={data}", "data.check=false"]
        words += ["val.keep=off", f"workspace={tmp_path}/run"]
    else:  # what makes the run tiny goes before the shared file
        _, *words = command(name, NARROW.get(name, {}))
        tiny = (word.split("=", 1) for word in words[2:])
        tiny_file, is_shipped = tmp_path / "tiny.yaml", Schema.is_shipped
        tiny_file.write_text("".join(f"{key}: {it}\n" for key, it in tiny))
        words[2:] = "--config", tiny_file
        monkeypatch.setattr(
            Schema, "is_shipped", lambda schema, it: it == tiny_file or is_shipped(schema, it)
        )
    refusal = pytest.raises(ValueError, match=rf"{min(shared)} in .*shared\.yaml")
    with refusal if row.endswith("refused") else pytest.raises(Started):
        call(trainer.main, *words, "--config", file, *(f"{k}={it}" for k, it in arm.items()))


def test_a_value_that_no_arm_has_turned_off_is_refused(tmp_path, tmp_path_factory):
    """The section `small` of own.yaml has a row for lidar, but no data set has that label type."""
    (tmp_path / "shared.yaml").write_text("loss.lidar.global.weight: 0.37")
    words = ["--config", "moge/configs/own.yaml", "--config", tmp_path / "shared.yaml"]
    words += ["--init", "small", "--data", tiny_data(tmp_path_factory, "moge"), "data.check=false"]
    words += ["data.replay=0", "val=null", "--workspace", tmp_path / "run"]
    assert "loss.lidar.global.weight in" in script("moge/train.py", *words, code=2)
