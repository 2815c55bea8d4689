"""The table ``[data]``."""

from typing import Annotated, Any, Literal

from pydantic import Field, PrivateAttr, field_validator, model_validator

from paropt_hpc.errors import ConfigError
from paropt_hpc.settings import Positive, Section
from paropt_hpc.train.data.files import TABLES, detect_format

# The keys that only some formats use.
_FORMATS_OF: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("label", "ignore", "categorical", "numeric", "missing", "decimal"), TABLES),
    **dict.fromkeys(("any_case", "max_categories", "day_first"), TABLES),
    "all_rows": ("csv", "tsv", "xlsx"),
    **dict.fromkeys(("train", "test"), (*TABLES, "libsvm", "idx", "npz", "npy", "hdf5")),
    **dict.fromkeys(("train_labels", "test_labels"), ("idx", "npy")),
    "encoding": ("csv", "tsv"),
    "sheet": ("xlsx",),
    "features": ("libsvm",),
    "buckets": ("npz",),
}


class DataConfig(Section):
    """Training and test data."""

    written_keys = frozenset({"options", "test_fraction", "scale", "buckets", "prefetch"})

    factory: str | None = None  # `module:callable` that returns the data, in place of files
    options: dict[str, Any] = Field(default={})  # arguments of `factory`
    # of the files; if `train` is set, the default is `auto`: it follows from the file
    format: Literal[
        "auto", "digits", "csv", "tsv", "parquet", "xlsx", "libsvm", "idx", "npz", "npy", "hdf5"
    ] = "digits"
    train: str | None = None  # file of the training samples (for `idx`: the images)
    train_labels: str | None = None  # file of their labels, for `idx` and `npy`
    test: str | None = None  # file of the test samples; by default a part of `train`
    test_labels: str | None = None  # file of their labels, for `idx` and `npy`
    # share of each class that is held out for testing if `test` is not set
    test_fraction: Annotated[float, Field(gt=0, lt=1)] = 0.2
    classes: Annotated[int, Field(ge=2)] | None = None  # by default as many as there are labels
    features: Positive | None = None  # for `libsvm`: by default the largest index
    # `max` divides all features by one number, `standard` gives each mean 0 and variance 1;
    # `auto` is `max` if columns share a range, as pixels do; the built-in digits take `max`
    scale: Literal["auto", "max", "standard", "none"] = "max"
    buckets: Positive = 8  # groups by length, for samples of varying length
    prefetch: Annotated[int, Field(ge=0)] = 0  # batches that a thread reads ahead
    task: Literal["classification", "regression"] | None = None  # by default from the labels
    label: str | None = None  # for tables: the column to predict
    ignore: list[str] | None = None  # columns to leave out
    categorical: list[str] | None = None  # columns to read as categories, whatever they look like
    numeric: list[str] | None = None  # columns to read as numbers, whatever they look like
    missing: list[str] | None = None  # further texts that mean an empty cell, such as `"-999"`
    decimal: Literal[".", ","] | None = None  # decimal mark; by default from the cells
    encoding: str | None = None  # of CSV that is not Unicode, such as `cp1252`
    day_first: bool | None = None  # whether 01/02/2024 is in February, where no date tells
    sheet: str | None = None  # of a workbook; by default the one that has the label
    all_rows: bool | None = None  # read every row as data, also what looks like totals or units
    any_case: bool | None = None  # also join frequent categories that differ only in letter case
    max_categories: Positive | None = None  # of a column; by default the 1,000 most frequent
    # set when a run of that or an earlier release is resumed, which keeps its encoding and columns
    rules: Literal["0.16"] | None = None

    _early: bool = PrivateAttr(default=False)

    @classmethod
    def completed(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Let format and scaling follow from the user's own data."""
        if values.get("factory") is not None:
            return {"scale": "auto"} | values
        if values.get("train") is not None:
            return {"format": "auto", "scale": "auto"} | values
        return values

    @classmethod
    def without_effect(cls, values: dict[str, Any]) -> dict[str, str]:
        """Return the keys that this source of data does not use."""
        if values.get("factory") is not None:
            return dict.fromkeys(("format", *_FORMATS_OF), "with data.factory")
        name = cls.completed(values).get("format", "digits")
        why = f"with data.format = {name!r}" if "format" in values else "without data.train"
        idle = {key: why for key, used in _FORMATS_OF.items() if name not in (*used, "auto")}
        if name in TABLES or values.get("task") == "regression":
            idle["classes"] = why if name in TABLES else "with data.task = 'regression'"
        if not values.get("test"):
            idle.setdefault("test_labels", "without data.test")
        elif "test" not in idle:
            idle["test_fraction"] = "with data.test"
        return idle | {"options": "without data.factory"}

    @field_validator("format", mode="before")
    @classmethod
    def _format_is_no_factory(cls, name: Any) -> Any:
        if ":" in str(name):
            raise ValueError(f"data.format names a format of files; set data.factory = {name!r}")
        return name

    @model_validator(mode="after")
    def _keys_fit_the_format(self) -> "DataConfig":
        self.check_effect("data")
        self._check_files()
        return self

    def _check_files(self) -> None:
        needed = [] if self.format == "digits" else ["train"]
        if self.format in ("idx", "npy"):
            needed += ["train_labels"] + (["test_labels"] if self.test else [])
        for key in needed:
            if not getattr(self, key):
                raise ConfigError(
                    f"data.{key} must name a file when data.format is {self.format!r}"
                )

    @property
    def files(self) -> list[str]:
        """The files of training and test samples that are read."""
        read = self.factory is None and self.format != "digits"
        return [path for path in (self.train, self.test) if path and read]

    @property
    def source(self) -> str:
        """Where the training samples come from, for messages."""
        return self.files[0] if self.files else self.factory or "the built-in digits"

    @property
    def is_early(self) -> bool:
        """Whether the data are read as the earlier release did that has begun the run."""
        return self._early

    def as_early(self) -> "DataConfig":
        """Return a copy that `is_early`."""
        copy = self.model_copy(update={"rules": "0.16"})
        copy._early = True
        return copy

    def with_format(self) -> "DataConfig":
        """Return these settings with the format of the file in place of ``auto``, checked."""
        if self.format != "auto":
            return self
        found = self.model_copy(update={"format": detect_format(self.source)})
        used = {detect_format(path) for path in self.files}
        for key in found.without_effect(dict(found)):
            if used.isdisjoint(_FORMATS_OF.get(key, ())):
                self.refuse(key, f"{self.source}, whose format is {found.format!r}")
        found._check_files()
        return found

    def refuse(self, key: str, data: str) -> None:
        """Raise ConfigError if a key has been changed that turns out to do nothing with `data`."""
        changed = getattr(self, key) not in (type(self).model_fields[key].default, "auto")
        as_asked = (key, self.scale) == ("scale", "none")
        if changed and not as_asked and not self.is_written:
            raise ConfigError(f"data.{key} does nothing with {data}; remove it")
