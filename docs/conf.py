"""Sphinx configuration of the guide and reference."""

import sys
from importlib.metadata import version as package_version
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import settings_reference
import typer
from typer.cli import get_docs_for_click
from typer.main import get_command

from paropt_hpc.cli.main import app as paropt

project = "paropt-hpc"
author = "The paropt-hpc developers"
copyright = "2026, the paropt-hpc developers"
version = release = package_version("paropt-hpc")

extensions = [
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.mathjax",
    "numpydoc",
    "myst_parser",
]
myst_enable_extensions = ["colon_fence"]
myst_heading_anchors = 3
autodoc_typehints = "none"  # numpydoc's sections give types with shapes
autodoc_default_options = {"members": True}  # of a module: its __all__, which is what is public
autodoc_member_order = "bysource"
numpydoc_show_class_members = False
html_theme = "furo"
html_title = f"paropt-hpc {release}"
html_theme_options = {"light_css_variables": {"code-font-size": "75%"}}  # fits 100 characters
html_static_path = ["_static"]
html_css_files = ["phone.css"]
exclude_patterns = ["_build"]


def setup(app):
    """Register the hook that fills in the generated references."""
    app.connect("source-read", fill_in)


def fill_in(app, page, source):
    """Replace ``{settings} CLASS`` by tables, and ``{commands}`` by the help of ``paropt``."""
    source[0] = settings_reference.fill(source[0])
    if "{commands}" in source[0]:
        command = get_command(paropt)
        for one in command.commands.values():  # else cut after 45 characters
            one.short_help = one.help.partition("\n\n")[0]
        context = typer.Context(command, info_name="paropt")
        text = get_docs_for_click(obj=command, ctx=context, name="paropt", title="Commands")
        source[0] = source[0].replace("{commands}", text)
