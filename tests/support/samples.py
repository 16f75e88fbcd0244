"""One sample of each event and heartbeat type.

tests/support/corpus holds the encoded samples of the stable events.
`python tests/support/samples.py` writes the missing files. Never rewrite a file after a release: it
represents the events in existing logs.
"""

from __future__ import annotations

from pathlib import Path

from reknit import events
from reknit._utils import msgpack_codec

CORPUS = Path(__file__).with_name("corpus")

_TERMS = events.RunConfiguration(
    slots=8,
    micro_batch=32,
    samples=50_000,
    epochs=3,
    seed=2**63 - 1,
    parameters=("fc.weight float32 10x784", "fc.bias float32 10"),
    numerics={"torch": "2.13.0", "threads": "1"},
)
_RANGES = (events.Range(worker="n1-0", first=0, end=5), events.Range(worker="n2-0", first=5, end=8))
_MEMBERS = (
    events.Member(
        worker="n1-0", incarnation=4, node="n1", pid=71, address="127.0.0.1:4711", role="active"
    ),
    events.Member(
        worker="n2-0", incarnation=1, node="n2", pid=72, address="[::1]:4712", role="spare"
    ),
)
_EVIDENCE = (
    events.Evidence(about="n3-0", source="exit", observer="n3", detail="signal 9", certain=True),
    events.Evidence(
        about="n3-0", source="ring", observer="n1-0", detail="reset by peer", certain=False
    ),
)
_BIG = 2**64 - 1  # Rolling hashes are unsigned 64-bit integers.

SAMPLES: tuple[events.Event | events.Heartbeat, ...] = (
    events.JobSubmitted(
        run="r1",
        script="train.py",
        args=("--lr", "0.1"),
        slots=8,
        min_nodes=2,
        max_nodes=4,
        nproc_per_node=2,
        spares=1,
        secret_check="ab12",
        checkpoint_dir="/data/ckpt",
        checkpoint_every_steps=100,
        checkpoint_every_seconds=600.5,
        checkpoint_keep=5,
        max_restarts=7,
        stuck_after=60.25,
        last_call=1.5,
        resume=True,
        seed=3,
        mode="restart",
        stop_on_repeat=False,
        hang_alert_after=10.5,
        resume_run="r0",
        first_run="r00",
        fresh=True,
        verify_weights=True,
        transport="nccl",
        numerics="relaxed",
        chaos=True,
        gossip="train",
        predict_failures="act",
        autoscale="act",
    ),
    events.JobScaled(workers=6),
    events.HostsListed(
        run="r1",
        hosts=(
            events.ListedHost(host="n1", slots=4, addresses=("10.0.0.1", "fd00::1")),
            events.ListedHost(host="n2"),
        ),
        source="script:/etc/hosts.sh on n1",
    ),
    events.DrainRequested(target="n2", reason="kernel update"),
    events.JobStopRequested(reason="enough", at_once=True),
    events.RunRequested(spec=events.JobSubmitted(run="r2", script="train.py", term=2), after=7),
    events.RunRemembered(
        spec=events.JobSubmitted(
            run="r1", script="train.py", continuation=events.Continuation(generation_base=9)
        ),
        world=events.WorldChanged(generation=3, run="r1", status="running"),
        requests=(events.JobScaled(workers=2), events.JobStopRequested()),
    ),
    events.JobExpired(run="r1"),
    events.RunRefused(run="r1", reason="run r2 has replaced run r1"),
    events.RunEndRequested(run="r1", outcome="stopped", reason="requested by reknit stop"),
    events.JobInexact(
        run="r1", worker="n2-0", incarnation=1, node="n2", difference="numerics.threads differs"
    ),
    events.MilestoneReached(
        run="r1", generation=3, milestone="restore", step=40, repeated_steps=2, saving_seconds=0.5
    ),
    events.RestoreFailed("r1", 3, "the saved copy of model.bias is damaged"),
    events.TrainerOutput("r1", "n1", "/out", best_checkpoint="/out/checkpoint-24"),
    events.LastStepReported("r1", 3, 42, idle_seconds=1.5, saving_before=0.5, saving_after=0.25),
    events.NumericalFaultReported(
        "r1", 3, "recurred", events.NumericalFault("non-finite", 121, 120, "model.bias", 1)
    ),
    events.UsableSizesReported(
        "r1", 3, "batch", events.UsableSizes((1, 2, 4), "the global batch size is 4")
    ),
    events.LossSpikesChanged(
        "r1", (events.LossSpike(122, 90.0, 0.5, 120, 0.6, has_checkpoint=True),)
    ),
    events.ResumeChecked(
        run="r1", generation=3, step=40, verdict="differs", detail="the weights differ", test=True
    ),
    events.JobRestartRequested(
        "r1", "an operator ran `reknit restart`", events.HistoryRequest(id="a", rollback_to=8)
    ),
    events.HistoryChanged(
        "r1", 3, events.HistoryRequest(id="a", rollback_to=8), events.StepRanges.parse("9-12"), 40
    ),
    events.HistoryChangeRefused(
        "r1", events.HistoryRequest(id="b", rollback_to=9), "there is no such checkpoint"
    ),
    events.ChaosRequested(worker="n1-0", fault="flip-bit", target="moments", at_step=12, bit=77),
    events.JobFinished(
        run="r1",
        outcome="failed",
        reason="budget spent",
        step=99,
        state_hash="ff00",
        root_worker="n1-0",
    ),
    events.AgentJoined(node="n1", run="r1", host="10.0.0.1", pid=70, nproc=2, client_id=12),
    events.AgentLeft(node="n1", reason="asked"),
    events.ControlPlaneHosted(node="n1", run="r1"),
    events.IncidentsCarried(
        run="r1",
        timeline=b"\x80",
        alerts=((1.75e9, events.Alert("node-lost", "n2", "raised", "warning", "no heartbeat")),),
        missing_nodes={"n2": "no heartbeat"},
    ),
    events.ShardsRestored(
        run="r1",
        opened=events.LeaseLoopChanged("n1-0", 1, "n1", "r1", "items"),
        done=((0, 4),),
        results=4,
    ),
    events.LeasesRestored(term=2),
    events.NodesRequested(
        run="r1", nodes=3, reason="6 workers need 3 nodes", decided_by="monitor-h-1"
    ),
    events.NodeQuarantined(
        node="n1",
        run="r1",
        cause="failing",
        until=1.75e9,
        seconds=120.0,
        count=6,
        reason="3 of its workers failed",
    ),
    events.WorkerStarted(worker="n1-0", incarnation=4, node="n1", pid=71, attempt=3),
    events.WorkerRegistered(
        worker="n1-0",
        incarnation=4,
        node="n1",
        run="r1",
        pid=71,
        address="127.0.0.1:4711",
        terms=_TERMS,
        state_step=41,
        client_id=13,
    ),
    events.WorkerDiverged(
        worker="n2-0",
        incarnation=1,
        node="n2",
        generation=5,
        step=41,
        quantity="weights",
        digest=_BIG,
        expected_digest=_BIG - 1,
        attribution="script",
        observer="n1-0",
    ),
    events.WorkerRolledBack(worker="n1-0", incarnation=1, generation=5, good_step=33),
    events.WorkerDying(worker="n3-0", incarnation=1, node="n3", pid=73, expected=True),
    events.WorkerExited(
        worker="n3-0",
        incarnation=1,
        node="n3",
        pid=73,
        code=-9,
        signal="SIGKILL",
        out_of_memory=True,
        stderr_tail="Zeile 1\nläuft über …",
        seconds_alive=12.5,
        last_step=41,
        expected=True,
        log="/var/log/n3-0.log",
    ),
    events.WorkerFailed(
        worker="n1-0",
        incarnation=4,
        error="ValueError: bad sample",
        traceback='  File "train.py", line 3\nValueError: bad sample\n',
        step=41,
        slot=2,
        samples=(7, 49_999),
        rank=1,
        signature="ValueError at train.py:3",
        fatal=True,
        error_type="ValueError",
        usage_error=True,
    ),
    events.WorkerLeaving(worker="n2-0", incarnation=1, reason="SIGTERM", idle=True),
    events.LeaseLoopChanged(
        worker="n2-0",
        incarnation=2,
        node="n2",
        run="r1",
        lease="embed",
        shards=125,
        epochs=2,
        size=8,
        items=999,
        source="ab12",
        tries=4,
        has_ended=True,
    ),
    events.LeaseGranted(
        run="r1",
        token=7,
        grants=(
            events.Grant(
                lease="embed",
                worker="n2-0",
                incarnation=2,
                shards=((3, 9), (12, 13)),
                refused="other items",
                failed=(events.FailedShard(number=5, reason="ValueError: bad", token=6),),
                failed_count=1,
            ),
        ),
    ),
    events.ShardsReported(
        run="r1",
        lease="embed",
        worker="n2-0",
        incarnation=2,
        done=(events.Taken(token=7, shards=((3, 5),)),),
        failed=(events.FailedShard(number=5, reason="ValueError: bad", token=7),),
        returned=(events.Taken(token=7, shards=((6, 9),)),),
        results=2,
        want=16,
        left=True,
    ),
    events.ShardsRequeued(lease="embed", shards=(5, 6)),
    events.ResultsPublished(
        run="r1",
        lease="embed",
        worker="n2-0",
        incarnation=2,
        results=(events.ShardResult(number=3, token=7, value=b"\x01\xff"),),
    ),
    events.SetupReached(worker="n2-0", node="n2", run="r1", pid=7, stage="barrier", barrier="b/1"),
    events.WorkerCaughtUp(worker="n2-0", incarnation=1, generation=3, step=42, seconds=0.75),
    events.WorkerFinished(worker="n2-0", incarnation=1, generation=3, step=999, state_hash="ff00"),
    events.ProcessStateChanged(
        worker="n2-0", incarnation=1, node="n2", state="T stopped", seconds=2.5
    ),
    events.WorkerUnreachable(
        worker="n3-0",
        incarnation=1,
        address="10.0.0.3:4713",
        refused=True,
        error="refused",
        observer="membership",
    ),
    events.RingBroken(
        worker="n1-0",
        incarnation=4,
        generation=2,
        step=41,
        peer="n3-0",
        side="previous",
        error="ECONNRESET",
    ),
    events.RingLinked(
        worker="n1-0",
        incarnation=4,
        generation=3,
        step=41,
        link_seconds=0.003,
        handshake_seconds=0.002,
        decision="slots 3 to 4 of n3-0: n1-0 takes 3, n2-0 takes 4",
    ),
    events.RingRecovered(worker="n1-0", generation=3, step=41, seconds=0.0625, computed_again=2),
    events.WorldChanged(
        generation=3,
        run="r1",
        status="paused",
        members=_MEMBERS,
        reason="n3-0 died: its agent reaped it (signal 9); 2 workers go on",
        evidence=_EVIDENCE,
        decided_by="membership-1",
        removed=("n3-0",),
        added=("n2-0",),
        awaiting="1 more node",
        leaving=("n1-0",),
        restarts=5,
        planned=True,
        partitioned=("n3-0",),
        mode="restart",
        first_generation=2,
    ),
    events.TargetsSet(
        run="r1",
        targets={"n1": 2, "n2": 0},
        reason="scaled to 2 workers",
        decided_by="membership-1",
    ),
    events.WorkerRefused(
        worker="n4-0", incarnation=1, reason="seed is 1 here, 0 in the job", final=False
    ),
    events.ShardsPlanned(generation=3, version=2, slots=8, ranges=_RANGES, reason="n2-0 is slower"),
    events.StepsCommitted(
        run="r1",
        first=40,
        last=41,
        generation=3,
        ranges=_RANGES,
        slots=8,
        chains=(0, _BIG),
        loss=0.1,
        computed_again=2,
        accumulated=(40,),
        compared=1,
        times={12: 2},
        seconds=0.25,
        metrics={"accuracy": 0.5},
        orders=(
            events.OrderDrawn(
                run="r1", epoch=1, worker="w0", digest=77, batches=9, samples=50, distinct=49
            ),
        ),
    ),
    events.StepNotFinite(
        run="r1",
        step=17,
        generation=3,
        slots=(events.SlotNotFinite(slot=2, worker="n2-0", samples=(41, 97)),),
        loss=2.5,
        steps=4,
    ),
    events.CheckpointRequested(at_step=100, reason="before maintenance"),
    events.CheckpointCommitted(
        checkpoint="c7", step=100, path="/data/ckpt/c7", bytes=2**40, seconds=1.5, parent="c6"
    ),
    events.CheckpointFailed(
        checkpoint="c8", reason="no space left on device", step=200, worker="n2-0"
    ),
    events.CheckpointRestored(
        run="r2",
        checkpoint="c7",
        step=100,
        worker="n1-0",
        generation=4,
        chain=_BIG,
        skipped=("c8: no manifest",),
    ),
    events.CleanupFailed(reason="permission denied"),
    events.CheckpointDeleted(checkpoint="c6", reason="only 5 are kept"),
    events.EvaluationFinished(
        run="r1",
        evaluation="after/100/validation/0",
        step=100,
        worker="n1-0",
        name="validation",
        means={"accuracy": 0.875},
        samples=8,
        seconds=0.5,
    ),
    events.Alert(
        alert="worker-lost",
        subject="n3-0",
        state="raised",
        severity="warning",
        reason="signal 9",
        suggestion="look at the node's memory",
        number=2,
        remedy="drain",
        target="n3",
        details="stack",
    ),
    events.WorkerHeartbeat(
        worker="n1-0",
        incarnation=4,
        generation=3,
        step=42,
        committed=42,
        phase="compute",
        in_phase=0.25,
        samples=10_752,
        rate=1234.5,
        step_seconds=0.2,
        compute_seconds=0.02,
        slots=5,
        loss=0.1,
        loss_finite=False,
        rss=2**31,
        current=True,
    ),
    events.ImportsRecorded(run="r1", imports=b"\x80"),
    events.NodeReady(node="n1", run="r1", members=_MEMBERS, node_rank=2),
    events.NodeUnhealthy(node="n1", run="r1", error="exited with code 1", output="GPU 3 is lost"),
    events.NodeJudged("n1", "r1", "left", "1 device error", is_faulty=True, until=12.5, number=1),
    events.NodeResizing(node="n1", run="r1", generation=3, ranks=0),
    events.GrowthDeferred(
        run="r1", generation=3, nodes=("n2",), reason="more nodes may arrive", until=12.5
    ),
    events.SizeLimited("r1", 3, "keeping 1 spare node: --nnodes 2,4 does not allow 3 nodes"),
    events.ResizePlanned(run="r1", generation=3, layout=(("n2", 8),), ready=True),
    events.NodePrepared(node="n2", run="r1", generation=3, layout=(("n2", 8),)),
    events.NodeHeartbeat(
        node="n1",
        workers={"n1-0": "S", "n1-1": "T"},
        load=1.5,
        memory_free=2**34,
        progress=events.NodeProgress(42, 0.2, 40, 15.0, {"loss": events.LoggedValue(0.1, 41)}),
    ),
    events.ReductionServerJoined(run="r1", server="n4-rs0", address="127.0.0.1:4713", pid=73),
    events.ReductionServerLeft(run="r1", server="n4-rs0", address="127.0.0.1:4713"),
    events.ReductionSelected(run="r1", servers=("n4-rs0",), reason="it is faster"),
    events.ServerHeartbeat(
        server="n4-rs0", address="127.0.0.1:4713", draining=True, workers=2, chunks=64
    ),
)
STABLE_SAMPLES = tuple(sample for sample in SAMPLES if isinstance(sample, events.STABLE_EVENTS))


def name_of(sample: events.Event | events.Heartbeat) -> str:
    """Return the name of a sample's corpus file, without the extension."""
    tag = str(sample.__struct_config__.tag)
    return tag if isinstance(sample, events.Event) else f"heartbeat.{tag}"


def write_missing() -> None:
    """Write a corpus file for each stable event that does not have one."""
    CORPUS.mkdir(exist_ok=True)
    for sample in STABLE_SAMPLES:
        path = CORPUS / f"{name_of(sample)}.bin"
        if not path.exists():
            path.write_bytes(msgpack_codec.encode(sample))
            print("wrote", path.name)


if __name__ == "__main__":
    write_missing()
