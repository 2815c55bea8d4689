"""The recipes for Spack and Apptainer follow pyproject.toml. These tests run neither tool."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
SPACK = (ROOT / "recipes/spack_repo/paropt/packages/py_paropt_hpc/package.py").read_text()
APPTAINER = (ROOT / "recipes/apptainer.def").read_text()


def test_spack_has_the_bounds_of_pip():
    wanted = PYPROJECT["build-system"]["requires"] + PROJECT["dependencies"]
    wanted += PROJECT["optional-dependencies"]["torch"]
    lowest, excluded = set(), set()
    for requirement in wanted:
        name, bound, *others = re.split(">=|,!=", requirement.replace("_", "-"))
        lowest.add((name, bound))
        excluded |= {(name, version) for version in others}
    assert set(re.findall(r'depends_on\("py-(.+?)@(.+?):"', SPACK)) == lowest
    assert set(re.findall(r'conflicts\("\^py-(.+?)@(.+?)"', SPACK)) == excluded
    assert f'"python@{PROJECT["requires-python"].removeprefix(">=")}:"' in SPACK


def test_the_image_gets_the_sources_of_the_package_and_known_extras():
    copied = set(re.findall(r"^ +(\S+) /src/$", APPTAINER, re.MULTILINE))
    modules = {f"{name}.py" for name in PYPROJECT["tool"]["setuptools"]["py-modules"]}
    assert copied >= {"pyproject.toml", "setup.py", "csrc", "paropt_hpc", PROJECT["readme"]}
    assert copied >= modules
    assert [name for name in copied if not (ROOT / name).exists()] == []
    extras = set(",".join(re.findall(r"extras=([\w,]+)", APPTAINER)).split(","))
    assert extras <= PROJECT["optional-dependencies"].keys()


def test_every_recipe_serves_the_readme_and_leaves_pytorch_out():
    pages = [ROOT / "docs/install.md", ROOT / "docs/reference/install-sites.md"]
    text = "\n".join(page.read_text() for page in pages)
    commands = re.findall(r"pip (?:install|download) ([^`\n#]*)", text)
    ours = [one for one in commands if re.search(r"""(^| )['"]?(\.|\$\{wheel|dist/)""", one)]
    assert len(ours) >= 9
    for command in [*ours, re.search(r"^ +extras=(.*)", APPTAINER, re.MULTILINE)[1]]:
        assert "data,plots" in command
        assert "torch" not in command
        assert re.findall(r"cuda(\d+)", command) == re.findall(r"nvidia-nccl-cu(\d+)", command)
    assert 'depends_on("py-scikit-learn")' in SPACK
    assert 'depends_on("py-matplotlib")' in SPACK
