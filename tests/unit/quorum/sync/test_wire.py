"""Bucket sizes, bucket layout and checksums of weight transfers."""

import pytest

from quorum.sync.messages import TensorMeta
from quorum.sync.wire import bucket_bytes, checksum, layout, plan_buckets

BUCKET = (
    TensorMeta("a", "bfloat16", (3,)),
    TensorMeta("b", "float32", (2, 2)),
    TensorMeta("scalar", "float32", ()),
    TensorMeta("empty", "bfloat16", (0, 4)),
)


def test_bucket_layout_has_no_padding() -> None:
    assert [meta.num_bytes for meta in BUCKET] == [6, 16, 4, 0]
    assert bucket_bytes(BUCKET) == 26
    assert [place for _, place in layout(BUCKET)] == [slice(0, 6), slice(6, 22), slice(22, 26), slice(26, 26)]


def test_unsupported_dtype_is_named_in_the_error() -> None:
    with pytest.raises(ValueError, match="tensor x has dtype 'complex64'"):
        assert TensorMeta("x", "complex64", (1,)).num_bytes


def test_checksum_detects_changes_at_any_position(monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    monkeypatch.setattr("quorum.sync.wire._PART_ROWS", 2)
    raw = torch.randint(0, 256, (3 * 2**19 + 3,), dtype=torch.uint8, generator=torch.Generator().manual_seed(1))
    told = {"whole": checksum(raw), "shorter": checksum(raw[:-1])}
    assert checksum(raw[1:]) == checksum(raw[1:].clone()), "the checksum must not depend on alignment"
    for name, place in {"first": 0, "sign": 3, "middle": 2**20, "last": -1}.items():
        raw[place] ^= 0x80
        told[name] = checksum(raw)
        raw[place] ^= 0x80
    for name, places in {"two signs": [3, 7], "two highest bits": [7, 15], "in two rows": [7, 2**15 + 15]}.items():
        raw[places] ^= 0x80
        told[name] = checksum(raw)
        raw[places] ^= 0x80
    told["swapped"] = checksum(torch.cat([raw[4:8], raw[:4], raw[8:]]))
    told["zero behind"] = checksum(torch.cat([raw, raw.new_zeros(1)]))
    assert len(set(told.values())) == len(told), told
    assert checksum(raw) == told["whole"] and len(told["whole"]) == 16


def test_checksum_has_a_fixed_value() -> None:
    torch = pytest.importorskip("torch")
    assert checksum(torch.arange(10, dtype=torch.uint8)) == "81c0e2b32de122f2"


def test_buckets_respect_the_limit_and_isolate_large_tensors():
    metas = [TensorMeta("a", "bfloat16", (2, 3)), TensorMeta("b", "float32", (4,)), TensorMeta("c", "bfloat16", (100,))]
    names = [[meta.name for meta in bucket] for bucket in plan_buckets(metas, 28)]
    assert names == [["a", "b"], ["c"]]
    assert [[meta.name for meta in bucket] for bucket in plan_buckets(metas, 1)] == [["a"], ["b"], ["c"]]
    assert plan_buckets([], 1) == ()
