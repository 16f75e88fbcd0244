"""What a wrong guess could be (docs/torchrun.md): each case is served, refused or said."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support import steered_jobs
from support.agents import until
from support.launchers import Place

SCRIPT = steered_jobs.KINDS.with_name("kinds_to_guess.py")
SERVED = ["tokens_beside", "changed_in_place", "mapped", "prefetcher_with_tokens", "arrays", "alike_in_all"]
SERVED += ["evaluates_and_cuts", "drawn_and_cut_inside", "optimizer_anew"]
SERVED += ["tables_alike", "evaluates_beside_shard", "evaluates_and_seeds", "buffers_averaged"]
GOES_ALONG = ["arrays", "drawn_from_late_changes", "tokens_beside", "sparse_changes", "buffers_averaged", "drawn"]
REFUSED = {
    "running_mean": "mean is made of each process's own batches",
    "hidden_state": "hidden is made of each process's own batches",
    "table_of_losses": "table is made of each process's own batches",
    "tokens_so_far": "tokens depends on how many batches",
    "rate_by_accuracy": "the training goes by it later",
    "prefetcher_counts": "count depends on how many batches",
    "asked_counts": "number depends on how many batches",
    "asked_counts_behind": "state['rounds'] depends on how many batches",
    "module_counts": "calls depends on how many batches",
    "weights_by_next": "goes by next(weights)",
    "two_loaders": "takes batches from several loaders",
    "drawn_from_shard": "reads data, which kinds_to_guess.py:",
    "drawn_between_bounds": "reads first, which kinds_to_guess.py:",
    "cut_in_the_step": "cuts by the rank in a training step",
    "evaluates_shard": "evaluate() reads samples, which kinds_to_guess.py:",
    "evaluates_picked": "evaluate() reads samples, which kinds_to_guess.py:",
    "table_as_argument": "table is made of each process's own batches",
    "table_by_view": "table is made of each process's own batches",
    "table_by_numpy": "table is made of each process's own batches",
    "drawn_from_copy": "reads data, which kinds_indirect.py:",
    "evaluates_copy": "evaluate() reads samples, which kinds_indirect.py:",
    "evaluates_copy_in_call": "evaluate() reads samples, which kinds_indirect.py:",
    "evaluates_copy_in_object": "evaluate() reads samples, which kinds_indirect.py:",
    "buffers_measured_again": "values from the batches that were read at",
}
SAID = {
    "table_out_of_sight": "table, which changes from step to step",
    "late_mean": "mean is made of each process's own batches",
    "rate_by_own_losses": "total is made of each process's own batches",
    "optimizer_anew": "no worker can join or be replaced",
    "in_a_library": "calls: [1, 2, 3, 4]",
}
SERVED += ["loader_anew", "summed_up_by_the_caller"]
GOES_ALONG += ["objects_made_late", "counts_in_odd_places", "loader_anew"]
REFUSED |= {
    "batch_size_grows": "has another batch_size than in the first step",
    "collate_changes": "has another collate_fn than in the first step",
    "folds": "trains a model that was made after the first step",
    "sharded_optimizer": "ZeroRedundancyOptimizer can't be served",
}
SAID |= {"head_not_wrapped": "head.weight is trained outside of DistributedDataParallel"}
SERVED += ["never_zeroed", "outside_the_optimizer", "zeroed_by_hand", "zeroed_in_place", "channels_last"]
SERVED += ["sums_behind_a_generator", "counts_in_finally", "complex_weights", "codebook", "sampler_told_its_epoch"]
GOES_ALONG += ["outside_the_optimizer", "zeroed_by_hand", "channels_last", "sampler_told_its_epoch", "samples_changed"]
REFUSED |= {
    "zeroed_at_times": "is zeroed after some optimizer steps, and not before step 3",
    "plain_tensor": "that is no torch.nn.Parameter",
    "sparse_adam": "SparseAdam can't be served",
    "sampler_cut_when_made": "Blocks gives the same samples whatever its rank is set to",
}
SAID |= {
    "clamped_between_rounds": "changes gradients between two calls of loss.backward()",
    "bare_parameter": "parameters.0 is trained outside of DistributedDataParallel",
    "codebook_of_each": "the buffer centre of Codebook changes in the step",
    "sampler_grows": "the sampler gives 24 batches in this epoch, and gave 16 in the first",
    "metric_of_training": "all_gather: of training a worker has some of the micro-batches only",
}
GOES_ALONG += ["own_optimizer", "counts_in_finally"]
MORE_EPOCHS = ["padded_batches", "data_changed", "never_zeroed", "zeroed_in_place", "tensors_changed", "loss_settings"]
MORE_EPOCHS += ["configuration", "flag_of_a_library"]
QUICK = {
    "zeroed_at_times",
    "sampler_cut_when_made",
    "running_mean",
    "prefetcher_counts",
    "two_loaders",
    "drawn_from_shard",
    "evaluates_shard",
}
pytestmark = pytest.mark.timeout(280)


@pytest.fixture(scope="module")
def logs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """What the kinds have said whose tests are selected."""
    names = {one.name for one in request.session.items}
    kinds = [kind for kind in REFUSED | SAID if names & {f"test_refused[{kind}]", f"test_said[{kind}]"}]
    folder = tmp_path_factory.mktemp("guesses")
    env = os.environ | {"OMP_NUM_THREADS": "1", "WORLD_SIZE": "4", "REKNIT_HOME": str(folder)}
    for script in set(map(steered_jobs.script_of, kinds)):
        command = [sys.executable, str(SCRIPT.with_name("each_alone.py")), str(script), str(folder)]
        command += [kind for kind in kinds if steered_jobs.script_of(kind) == script]
        subprocess.run(command, check=True, env=env, cwd=folder)
    return {file.stem: file.read_text() for file in folder.glob("*.log")}


@pytest.mark.parametrize(
    "kind", [one if one in QUICK else pytest.param(one, marks=pytest.mark.slow) for one in REFUSED]
)
def test_refused(logs: dict[str, str], kind: str) -> None:
    assert re.search(f"REFUSED .*{re.escape(REFUSED[kind])}.*hint: .*--restart", logs[kind], re.DOTALL), logs[kind]


@pytest.mark.slow
@pytest.mark.parametrize("kind", SAID)
def test_said(logs: dict[str, str], kind: str) -> None:
    assert SAID[kind] in logs[kind]
    assert "ENDED" in logs[kind]


@pytest.mark.slow
@pytest.mark.parametrize("kind", SERVED)
def test_served(place: Place, kind: str) -> None:
    if kind == "arrays":
        pytest.importorskip("sklearn")
    run = steered_jobs.start(place, kind, epochs=3, workers=2)
    assert run.wait() == 0, run.shown
    here = steered_jobs.weights(place, kind, 2)
    steered_jobs.assert_same(here, steered_jobs.alone(place, kind, epochs=3))
    steered_jobs.assert_same(here, steered_jobs.under_torchrun(place, kind, epochs=3, processes=4), within=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", GOES_ALONG)
def test_goes_along(place: Place, kind: str) -> None:
    """To a replacement, and through a checkpoint. The first run is too long to end by itself."""
    if kind == "arrays":
        pytest.importorskip("sklearn")
    job = f"{kind}2"
    run = steered_jobs.start(place, kind, epochs=10_000, workers=2, pause=1.0)

    def is_past(step: int) -> bool:
        assert run.process.poll() is None, run.shown
        return steered_jobs.committed(place, job) > step

    steered_jobs.kill_first_once(place, job, lambda: is_past(20), "steps")
    until(lambda: is_past(0) and "joined" in run.shown, "the replacement", steered_jobs.PATIENCE)
    joined = steered_jobs.committed(place, job)
    until(lambda: is_past(joined + 8), "its steps", steered_jobs.PATIENCE)
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown
    assert "refused" not in run.shown
    epochs = steered_jobs.committed(place, job) // 6 + 3
    again = steered_jobs.start(place, kind, epochs=epochs, workers=2, flags=("--resume",))
    assert again.wait() == 0, again.shown
    assert "it goes on from run" in again.shown
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 2), steered_jobs.alone(place, kind, epochs=epochs))


@pytest.mark.slow
@pytest.mark.parametrize("killed", [False, True])
def test_draws_from_what_did_not_go_along_are_refused(place: Place, killed: bool) -> None:
    """A sole worker, whom no audit checks."""
    kind = "drawn_from_next_file"
    run = steered_jobs.start(place, kind, epochs=1_000_000, workers=1)
    until(lambda: steered_jobs.committed(place, f"{kind}1") > 1000, "steps", steered_jobs.PATIENCE)
    if killed:
        steered_jobs.kill_first_once(place, f"{kind}1", lambda: True, "nothing")
    else:
        run.signal(signal.SIGINT)
        assert run.wait() == 130, run.shown
        run = steered_jobs.start(place, kind, epochs=1_000_000, workers=1, flags=("--resume",))
    assert run.wait() != 0
    assert "draws other batches than when the run's state was taken" in run.shown


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["behind_exec", "loss_of_rank_0"])
def test_audits_find_what_the_source_does_not_show(place: Place, kind: str) -> None:
    run = steered_jobs.start(place, kind, epochs=1, workers=2)
    assert run.wait() != 0, run.shown
    assert "gradient" in run.shown


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dies_before_broadcast", "dies_before_saving", "dies_in_a_helper", "dies_at_the_end"])
def test_rank_0_dies_while_the_others_wait_for_it(place: Place, kind: str) -> None:
    run = steered_jobs.start(place, kind, epochs=4, workers=3, pause=1.0)
    assert run.wait() == 0, run.shown
    assert set(re.findall(r"(n-\d) died", run.shown)) == {"n-0"}, run.shown
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 3), steered_jobs.alone(place, kind, epochs=4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "code", "said"),
    [
        ("best_of_rank_0", 0, "with it what it alone has put into best_of_rank_0().best"),
        ("dies_unwaited", 0, "rank 0 (n-0) was lost behind the last step"),
        ("dies_after_the_end", 1, "training completed, but the script failed after it"),
    ],
)
def test_what_is_lost_with_rank_0_is_said(place: Place, kind: str, code: int, said: str) -> None:
    run = steered_jobs.start(place, kind, epochs=4, workers=2, pause=0.1)
    assert run.wait() == code, run.shown
    assert said in run.shown


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "said"),
    [
        ("hook_made_late", "a hook on the gradient of model.module.0.weight was put in or taken out in mid training"),
        ("layer_replaced", "the layer model.module.1 was put in or taken out in mid training"),
        ("objects_changed", "the dataset.boxes was changed in mid training, and cannot go along"),
    ],
)
def test_going_on_is_refused(place: Place, kind: str, said: str) -> None:
    run = steered_jobs.start(place, kind, epochs=2, workers=1)
    assert run.wait() == 0, run.shown
    run = steered_jobs.start(place, kind, epochs=3, workers=1, flags=("--resume",))
    assert run.wait() != 0, run.shown
    assert said in run.shown


@pytest.mark.slow
def test_rank_0_is_handed_over_without_a_gap(place: Place) -> None:
    run = steered_jobs.start(place, "hands_over", epochs=100_000, workers=3, pause=0.2)
    assert run.wait() == 0, run.shown
    history = steered_jobs.weights(place, "hands_over", 3)["history"]
    assert [one[:2] for one in history] == [[epoch, epoch % 2] for epoch in range(len(history))], run.shown
    assert len({pid for *_, pid in history}) >= 4
    assert "was lost" not in run.shown


@pytest.mark.slow
@pytest.mark.parametrize("kind", MORE_EPOCHS)
def test_goes_on_with_more_epochs(place: Place, kind: str) -> None:
    for epochs, flags in ((2, ()), (3, ("--resume",))):
        run = steered_jobs.start(place, kind, epochs=epochs, workers=2, flags=flags)
        assert run.wait() == 0, run.shown
    assert "it goes on from run" in run.shown
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 2), steered_jobs.alone(place, kind, epochs=3))


@pytest.mark.slow
def test_files_are_each_workers(place: Place) -> None:
    steered_jobs.start(place, "files", epochs=10_000, workers=2, pause=1.0)
    folder = place.folder / "files-2"
    steered_jobs.kill_first_once(place, "files2", lambda: steered_jobs.committed(place, "files2") > 0, "a step")
    until(lambda: len(list(folder.glob("began-*"))) == 2, "the replacement's folder", steered_jobs.PATIENCE)
    assert sorted(one.name for one in folder.glob("rank-*")) == ["rank-0", "rank-1"]


@pytest.mark.slow
def test_each_nodes_first_worker_is_rank_0_at_the_top(place: Place) -> None:
    flags = ("--job", "two", "--nnodes", "2", "--nproc-per-node", "1", str(SCRIPT), "files", "1", str(place.folder))
    for run in [place.start("run", "--node", node, *flags) for node in "ab"]:
        assert run.wait() == 0, run.shown
    assert len(list(place.folder.glob("began-*"))) == 2


@pytest.mark.slow
def test_one_node_saves_and_the_next_knows_what_it_knew(place: Place) -> None:
    flags = ("--job", "two", "--nnodes", "1:2", "--nproc-per-node", "1", "--slots", "4", "--last-call", "600")
    script = (str(SCRIPT), "history_of_rank_0", "100000", str(place.folder))
    first, _ = (place.start("run", "--node", node, *flags, *script) for node in "ab")
    (saved := place.folder / "saved").touch()

    def lines() -> list[str]:
        return saved.read_text().split("\n")[:-1]

    until(lambda: len(lines()) > 5, "epochs", steered_jobs.PATIENCE)
    assert len(set(lines())) == 1
    first.signal(signal.SIGTERM)
    until(lambda: lines().count(lines()[0]) < len(lines()) - 2, "the other node", steered_jobs.PATIENCE)
    assert lines()[-1].split()[1] == "0"


def test_each_entry_of_the_page_names_a_test_that_exists() -> None:
    here = Path(__file__).parent
    tests = {name for file in here.rglob("test_*.py") for name in re.findall(r"def (test_\w+)", file.read_text())}
    for name, kinds in {"served": SERVED, "goes_along": GOES_ALONG, "refused": REFUSED, "said": SAID}.items():
        tests |= {f"test_{name}[{kind}]" for kind in kinds if f"test_{name}" in tests}
    page = (here.parents[2] / "docs" / "torchrun.md").read_text()
    entries = page.partition("\n## What a wrong guess could be")[2].split("\n* ")[1:]
    assert entries
    for entry in entries:
        named = set(re.findall(r"`(test_.*?)`", entry))
        assert named, entry
        assert named <= tests
