"""scripts/release.sh, in a copy with test doubles of the programs that it calls."""

import gzip
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

DOUBLES = {
    "docs.sh": 'mkdir "$1" && touch "$1/index.html"',
    "make": 'mkdir "$DIST" && touch "$DIST/elastic_train-1.2.3-manylinux_${GLIBC:-2_28}.whl"',
    "docker": 'case $1 in build) ls "${3#build=}"/src/dist/*.whl ;; save) echo layers ;; esac',
    "gh": '[ "$2" != view ] && cp "$8" notes && shift 8 && basename -a "$@" >uploaded',
}


@pytest.fixture
def release(tmp_path):
    scripts = tmp_path / "scripts"
    scripts.mkdir()
    script = shutil.copy(Path(__file__).parents[3] / "scripts/release.sh", scripts)
    for name, body in DOUBLES.items():
        (scripts / name).write_text(f"#!/bin/sh\n{body}\n")
        (scripts / name).chmod(0o755)
    (tmp_path / "Cargo.toml").write_text('version = "1.2.3"\n')
    (tmp_path / "CHANGELOG.md").write_text("## 1.2.3\nnew\n### Upgrading\nstep\n## 1.2.2\nold\n")

    def run(*args, **env):
        env = os.environ | env | {"PATH": f"{scripts}:{os.environ['PATH']}", "LC_ALL": "C"}
        return subprocess.run([script, *args], env=env, capture_output=True, text=True)

    return run


def test_a_release_has_its_files_checksums_and_notes(release, tmp_path):
    result = release("v1.2.3", "site", "wheel", "image", "publish")
    assert result.returncode == 0, result.stderr
    sums, image, site, wheel = (tmp_path / "uploaded").read_text().split()
    dist = tmp_path / "dist/v1.2.3"
    checked = subprocess.check_output(["sha256sum", "--check", sums], cwd=dist, text=True)
    assert checked.splitlines() == [f"{name}: OK" for name in (image, site, wheel)]
    assert gzip.decompress((dist / image).read_bytes()) == b"layers\n"
    with tarfile.open(dist / site) as archive:
        assert "manual/index.html" in archive.getnames()
    assert (tmp_path / "notes").read_text().startswith("new\n### Upgrading\nstep\nLoad the image")


@pytest.mark.parametrize(
    ("args", "error"),
    [
        ("v1.2.4 site", "the tag is v1.2.4, but Cargo.toml has version 1.2.3"),
        ("v1.2.3 sight", "unknown step sight"),
        ("v1.2.3 site publish", "run the step wheel first"),
        ("v1.2.3 site wheel image publish", "needs a glibc newer than 2.28"),
    ],
)
def test_a_wrong_release_is_not_published(release, tmp_path, args, error):
    result = release(*args.split(), GLIBC="2_36")
    assert result.returncode == 1
    assert error in result.stderr
    assert not (tmp_path / "uploaded").exists()
