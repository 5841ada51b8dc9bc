"""The parts that a user chooses from. Each one's docstring is its help."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from .bits import check_bits
from .features import feature_benchmarks
from .job import compare_losses, train_job
from .session import Session
from .steps import profile_step, step_benchmarks


def first(session: Session) -> None:
    """whether the bits are right, and how fast a step with AdamW is"""
    with session.measuring(step_benchmarks(session, "adamw")), ThreadPoolExecutor() as pool:
        pool.submit(session.check, "dataset", session.machine.dataset)
        check_bits(session)


def job(session: Session) -> None:
    """`train` with default settings on real text, beside the same run in bf16"""
    for profile in "grid", "bf16":
        session.check(f"job in {profile}", partial(train_job, session, profile))
    session.check("loss as in bf16", partial(compare_losses, session))


def steps(session: Session) -> None:
    """steps with Muon and in bf16, and the time of each operation"""
    with session.measuring(step_benchmarks(session, "muon") | step_benchmarks(session, "adamw", "bf16")):
        session.check("dataset", session.machine.dataset)
    for label, shape in session.machine.sizes.steps.items():
        session.check(f"profile {label}", partial(profile_step, session, label, shape))


def features(session: Session) -> None:
    """LoRA, `eval`, `serve`, private steps and a federation's round"""
    if session.check("model", session.machine.model):
        with session.measuring(feature_benchmarks(session.machine)):
            pass


PARTS: dict[str, Callable[[Session], None]] = {part.__name__: part for part in (first, job, steps, features)}
