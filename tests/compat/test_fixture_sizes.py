"""A release's stored data stay in every checkout for ever, so they must be small."""

from pathlib import Path

import pytest

RELEASES = Path(__file__).parents[1] / "fixture" / "releases"
MAX_BYTES = 3_200_000
LARGER = {"c152d2b"}  # stored before there was a limit


@pytest.mark.parametrize("release", sorted({path.name for path in RELEASES.glob("*/")} - LARGER))
def test_a_release_stays_below_the_limit(release):
    files = [path for path in (RELEASES / release).rglob("*") if path.is_file()]
    stored = sum(path.stat().st_size for path in files if "__pycache__" not in path.parts)
    assert 0 < stored <= MAX_BYTES, "store smaller models and fewer steps"
