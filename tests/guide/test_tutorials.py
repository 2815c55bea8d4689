"""The tutorials work as they are printed; tests/slurm runs their steps on a cluster."""

import os
import shutil

import pytest
from tutorials import TUTORIALS, follow, matches

NEEDS = {
    "ddp-to-slurm": [
        pytest.mark.torch,
        pytest.mark.slow,
        pytest.mark.timeout(600),
        pytest.mark.shutdown,  # after a shortened one, Triton prints its objects as leaked
    ],
    "calibration": [pytest.mark.skipif(shutil.which("ngspice") is None, reason="needs ngspice")],
}
PAGE = """\
Save this as
`a.txt`:

<!-- a comment -->
```text
one
two
```
Change `a.txt`:
```diff
-one
+1.50
@@
 two
+three
```
This is the whole of `a.txt`:
```text
1.50
two
three
```
```console
$ export NAME=a.txt
$ cat $NAME
1.51
...
$ trap 'echo stopped; exit 75' INT; echo ready; while :; do sleep 0.01; done
ready
^C
stopped
```
<!-- needs Slurm -->
```console
$ echo job
job
```
"""


@pytest.mark.medium
@pytest.mark.parametrize(
    "page", [pytest.param(page, marks=NEEDS.get(page.stem, ()), id=page.stem) for page in TUTORIALS]
)
def test_a_tutorial_prints_what_it_shows(page, tmp_path):
    assert follow(page, tmp_path, os.environ)


def test_the_commands_of_laptop_and_cluster_run_apart(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(PAGE)
    assert len(follow(page, tmp_path, os.environ)) == 3
    assert [one.text for one in follow(page, tmp_path, os.environ, on_slurm=True)] == ["echo job"]


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [
        ("Change", "Look at", r"page.md:10: .* does not say what to do"),
        ("-one", "-on", "found 0 times"),
        ("+three", "+four", "a.txt is different"),
        ("1.51", "1.52", "another output"),
        ("cat $NAME", "cat $NAME; false", "status 1"),
        ("$ export", "export", "output without a command"),
    ],
)
def test_a_wrong_page_fails(tmp_path, right, wrong, error):
    page = tmp_path / "page.md"
    page.write_text(PAGE.replace(right, wrong))
    with pytest.raises(AssertionError, match=error):
        follow(page, tmp_path, os.environ)


@pytest.mark.parametrize(
    ("shown", "printed", "same"),
    [
        ("loss 0.25", " loss   0.26\n\n ───", True),
        ("loss 0.25", "loss 0.27", False),
        ("loss 0.25", "loss -0.25", False),
        ("loss 0.25", "loss nan", False),
        ("2.509498e-09", "2.509612e-09", True),
        ("2.509498e-09", "2.509498e-08", False),
        ("4000 bytes", "4001 bytes", False),
        ("job ... ends", "job 17 ends", True),
        ("job ... ends", "job 17\nends", False),
        ("a\n...\nd", "a\nb\nc\nd", True),
        ("a\n...\nd", "a\nd\ne", False),
        ("a", "a\nwarning", False),
        ("a\nb", "a", False),
    ],
)
def test_what_may_differ(shown, printed, same):
    assert matches(shown.splitlines(), printed.splitlines()) == same
