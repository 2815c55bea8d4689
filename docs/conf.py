"""Sphinx configuration of the guide and reference."""

import sys
from importlib import import_module
from importlib.metadata import version as package_version
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import generate
from generators import names, outside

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
autodoc_member_order = "bysource"
numpydoc_show_class_members = False
html_theme = "furo"
html_title = f"paropt-hpc {release}"
html_theme_options = {"light_css_variables": {"code-font-size": "75%"}}  # fits 100 characters
html_static_path = ["_static"]
html_css_files = ["phone.css", "tables.css"]
exclude_patterns = ["_build"]

SHOWN = outside.shown_files()

# Autodoc rewrites the annotations of pydantic's base class, after which a table of settings that
# takes further keys cannot be defined. The search would define its tables only on first use.
import_module("paropt_hpc.metaheuristics.minimise")

AUTODOC_OPTIONS = {
    "paropt_hpc": [":no-index:"],  # its names are also those of subpackages
    "paropt_hpc.comm": [":inherited-members: tuple, object"],  # most methods of a communicator
    "paropt_hpc.compress": [":exclude-members: saturated"],  # links to it would be ambiguous
}


def setup(app):
    """Register the hooks that complete the pages."""
    app.connect("source-read", add_outside_files)
    app.connect("source-read", add_docstrings)


def add_outside_files(app, page, source):
    """Show the changelog as a page, and let links to other files download them."""
    path = outside.DOCS / f"{page}.md"
    if path in SHOWN:
        app.env.note_dependency(SHOWN[path])
    source[0] = outside.on_site(path, source[0], SHOWN)


def add_docstrings(app, page, source):
    """Put the whole docstrings below each generated list of names; only HTML can show them."""

    def extended(part):
        kind, *words = part["words"].split()
        if kind != "names":
            return part[0]
        lines = [f".. automodule:: {words[0]}", f"   :members: {', '.join(names.members(*words))}"]
        lines += [f"   {option}" for option in AUTODOC_OPTIONS.get(words[0], [])]
        return "\n".join([part[0], "", "```{eval-rst}", *lines, "```"])

    source[0] = generate.PART.sub(extended, source[0])
