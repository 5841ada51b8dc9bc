"""What one GPU has shown. docs/start/test-a-gpu.md describes the fields."""

import json
import math
import re
import shutil
import threading
from dataclasses import asdict, dataclass, field, is_dataclass
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from comparisons.timing import Result
from comparisons.workspace import Failure, neuroshard, run

VERSION = 1
PASSED = "passed"
_saving = threading.Lock()


@dataclass
class Record:
    gpu: str
    description: str
    driver: str
    architecture: str
    kernels: dict[str, str]
    version: int = VERSION
    parts: dict[str, dict[str, str]] = field(default_factory=dict)
    checks: dict[str, str] = field(default_factory=dict)
    runs: dict[str, dict[str, str]] = field(default_factory=dict)
    jobs: dict[str, dict[str, Any]] = field(default_factory=dict)
    timings: dict[str, Result] = field(default_factory=dict)
    flops_per_s: dict[str, dict[str, float]] = field(default_factory=dict)
    profiles_ms: dict[str, dict[str, float]] = field(default_factory=dict)

    @classmethod
    def from_json(cls, fields: Any) -> "Record":
        if not isinstance(fields, dict) or fields.get("version") != VERSION:
            raise Failure(f"this is not a record of version {VERSION}")
        try:
            record = cls(**fields)
            record.timings = {name: Result(**result) for name, result in fields["timings"].items()}
        except (KeyError, TypeError, AttributeError) as error:
            raise Failure(f"this record is damaged: {error}") from None
        if not has_type(record, cls):
            raise Failure("this record is damaged: a field has the wrong type")
        return record

    @classmethod
    def load(cls, path: Path) -> "Record":
        try:
            return cls.from_json(json.loads(path.read_bytes()))
        except (OSError, ValueError, Failure) as error:
            raise Failure(f"{path}: {error}") from None

    def save(self, path: Path) -> None:
        with _saving:
            path.with_suffix(".part").write_text(to_text(asdict(self)))
            path.with_suffix(".part").rename(path)

    def has_subject_of(self, other: "Record") -> bool:
        """Whether both are about the same GPU, driver and machine code."""
        return (self.description, self.driver, self.kernels) == (other.description, other.driver, other.kernels)

    def checks_that(self, outcome: str) -> list[str]:
        """The names of those that have `passed`, were `skipped`, or have `FAILED`."""
        return [name for name, its in self.checks.items() if its.startswith(outcome)]


def has_type(value: Any, annotation: Any) -> bool:
    if is_dataclass(annotation):
        return all(has_type(getattr(value, name), it) for name, it in get_type_hints(annotation).items())
    if get_origin(annotation) in (dict, list):
        return isinstance(value, get_origin(annotation)) and all(
            has_type(it, get_args(annotation)[-1]) for it in (value.values() if isinstance(value, dict) else value))
    if annotation is float:
        return isinstance(value, int | float) and 0 <= value < math.inf
    return annotation is Any or isinstance(value, annotation)


def to_text(value: object) -> str:
    """JSON with a line for each key, and lists of numbers in one line."""
    text = json.dumps(value, indent=1)
    return re.sub(r"\[[-+.,\de\s]+\]", lambda numbers: json.dumps(json.loads(numbers[0])), text) + "\n"


def program_kernels() -> dict[str, dict[str, str]]:
    """The hashes of the program's kernels, by architecture."""
    kernels: dict[str, dict[str, str]] = json.loads(neuroshard("doctor", "--json"))["kernels"]
    return kernels


def new_record(is_dry: bool) -> Record:
    """An empty record of the first GPU."""
    found = json.loads(neuroshard("doctor", "--json"))
    if is_dry:
        return Record("dry run", "a CPU", "none", "none", {})
    details = {component["name"]: component["detail"] for component in found["components"]}
    if not (found["device"] or "").startswith("cuda") or not found["kernels"]:
        raise Failure("the program cannot use a GPU here, or has no kernels; `neuroshard doctor` says why")
    driver = details["driver"]
    if shutil.which("nvidia-smi"):
        version = run("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader").split()[0]
        driver = f"{version} ({driver})"
    description = details["GPU 0"]
    # GPUs that are neither Ampere nor Hopper run the same source as Ampere.
    architecture = "sm_90a" if "compute capability 9.0" in description else "sm_80"
    return Record(description.partition(",")[0], description, driver, architecture, found["kernels"][architecture])
