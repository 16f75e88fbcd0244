"""The dashboard in a browser, with the real web server and a job whose events the test supplies."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest
from anyio.from_thread import start_blocking_portal
from msgspec.structs import replace

from harness.waiting import until
from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    AgentJoined,
    Alert,
    JobFinished,
    JobScaled,
    JobSubmitted,
    NodeHeartbeat,
    NodeProgress,
    RunConfiguration,
    StepsCommitted,
    TrainerOutput,
    WorkerExited,
    WorkerFinished,
    WorkerHeartbeat,
    WorkerStarted,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.security.dashboard_token import view_token
from reknit.services.monitor.dashboard.access import AccessPolicy
from reknit.services.monitor.dashboard.routes import Server, application
from reknit.services.monitor.dashboard.server import listen
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View
from support.servers.browser import (
    OVERFLOWING,
    By,
    Keys,
    Page,
    chromium,
    needs_chromium,
    size,
    webdriver,
)
from support.services.history import member, registered, world

pytestmark = [needs_chromium, pytest.mark.slow]

TERMS = RunConfiguration(slots=4, micro_batch=5, samples=100, epochs=200, seed=1)
WORKERS = ["n-0", "n-1"]
TOKEN = "secret"
IS_IN_VIEW = """
scrollTo(0, document.body.scrollHeight);
const box = document.querySelector(arguments[0]).getBoundingClientRect();
return scrollY > 0 && box.height > 0 && box.top >= 0 && box.bottom <= innerHeight;
"""


class Monitor:
    """Serves the dashboard from another thread. It is also the bus, and records the requests."""

    def __init__(self, portal):
        self.portal = portal
        self.views = {}
        self.now = 1000.0
        self.published = []
        self.output = b"first line"
        self.sources = Sources(lambda: self.views, self, clock=lambda: self.now)
        listener = listen("127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        self._stop = asyncio.Event()
        server = Server(application(self.sources, AccessPolicy(TOKEN), self._stop), self._stop)
        self._serving = portal.start_task_soon(server.serve, [listener])

    def stop(self):
        self.portal.call(self._stop.set)
        self._serving.result()

    async def publish(self, job, event):
        self.published.append((job, event))

    async def request_once(self, *_, **__):
        return self.output

    def receive(self, *events, job="first"):
        def apply():
            view = self.views.setdefault(job, View(Status(job)))
            for event in events:
                self.now += 0.1
                view.apply(event, ReducerInput(job, event, self.now))
            for worker in WORKERS:
                speeds = {"rate": 10.0, "step_seconds": 2.0, "in_phase": 3.0}
                heartbeat = WorkerHeartbeat(
                    worker, 1, generation=1, step=5, committed=5, phase="compute", **speeds
                )
                view.apply_heartbeat(heartbeat, self.now)

        self.portal.call(apply)

    def start(self, job="first", run="r1"):
        self.receive(
            JobSubmitted(run=run, script="t.py", checkpoint_dir="/c"),
            AgentJoined(node="n", run=run, host="h", pid=1, nproc=2),
            *(registered(worker, TERMS, run) for worker in WORKERS),
            world(1, *map(member, WORKERS), run=run),
            steps(4, run),
            job=job,
        )


def steps(last, run="r1"):
    ranges = split(4, WORKERS)
    return StepsCommitted(run, first=0, last=last, generation=1, ranges=ranges, slots=4, loss=0.5)


@pytest.fixture(scope="module")
def driver():
    with chromium() as driver:
        yield driver


@pytest.fixture
def monitor():
    with start_blocking_portal() as portal:
        monitor = Monitor(portal)
        monitor.start()
        yield monitor
        monitor.stop()


@pytest.fixture
def page(driver, monitor):
    size(driver, 1280, 600)
    driver.get(f"{monitor.url}#token={TOKEN}")
    page = Page(driver)
    page.shows("#state", "running")
    yield page
    driver.get("about:blank")


@contextlib.contextmanager
def failing_requests(driver):
    driver.execute_cdp_cmd("Network.enable", {})
    driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/ask", "*/output?*"]})
    try:
        yield
    finally:
        driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})


def open_dialog(page, button, title):
    page.click(button)
    page.shows("#dialog", title)


def assert_unknown(page):
    page.shows("#state", "unknown")
    assert "samples/s" not in page.text("#stats")
    assert "time left" not in page.text("#stats")
    assert "No active alerts" not in page.text("#alerts")
    assert "active" not in page.text("#workers")
    assert "running" not in page.driver.title


def focused(page):
    return page.driver.execute_script("return document.activeElement.textContent")


@pytest.mark.parametrize(("job", "error"), [("second", "finished"), ("first", "another run")])
def test_action_never_reaches_a_later_job_or_run(page, monitor, job, error):
    open_dialog(page, "#actions .danger", "Stop first?")
    monitor.receive(JobFinished(run="r1", outcome="completed"))
    page.shows("#state", "completed")
    monitor.start(job, "r2")
    page.shows("#state", "running")
    page.click("#dialog .main")
    until(lambda: monitor.published or error in page.text("#dialog"), "the result")
    assert monitor.published == []


def test_action_is_refused_while_the_monitor_is_behind_the_event_log(page, monitor):
    monitor.sources.is_ready = lambda: False
    open_dialog(page, "#actions .danger", "Stop")
    page.click("#dialog .main")
    page.shows("#dialog", "still reading the event log")
    assert monitor.published == []


def test_late_error_does_not_confirm_an_open_dialog(page, monitor):
    open_dialog(page, "#actions :nth-child(2)", "Scale")
    page.driver.execute_script("document.querySelector('#dialog input').value = 1")
    monitor.sources.is_ready = lambda: False
    thaw = threading.Event()
    monitor.portal.start_task_soon(thaw.wait)
    try:
        page.click("#dialog .main")
        open_dialog(page, "#actions .danger", "Stop")
    finally:
        thaw.set()
    until(lambda: not page.text("#notice"), "the error to arrive")
    assert "Stop first?" in page.text("#dialog")
    page.click("#dialog [type=button]")
    page.shows("#dialog", "Request failed")


def test_state_is_unknown_when_the_monitor_has_exited(page, monitor):
    page.shows("#stats", "time left")
    monitor.stop()
    assert_unknown(page)
    page.shows("#connection", "not responding")
    assert page.driver.execute_script(IS_IN_VIEW, "#connection")


def test_state_is_unknown_while_the_monitor_is_frozen(page, monitor):
    thaw = threading.Event()
    monitor.portal.start_task_soon(thaw.wait)
    try:
        assert_unknown(page)
    finally:
        thaw.set()
    page.shows("#state", "running")
    assert page.text("#connection") == ""


def test_state_is_unknown_while_no_node_sends_heartbeats(page, monitor):
    monitor.now += 10.0
    assert_unknown(page)
    monitor.receive()
    page.shows("#state", "running")


def test_failed_requests_are_reported_and_the_output_recovers(page, monitor):
    page.click("#workers [data-act=output]")
    page.shows("#output pre", "first line")
    with failing_requests(page.driver):
        open_dialog(page, "#actions .danger", "Stop")
        page.click("#dialog .main")
        page.shows("#dialog", "Request failed")
        page.shows("#output", "Retrying")
    monitor.output = b"second line"
    page.shows("#output pre", "second line")
    assert "Retrying" not in page.text("#output")


def test_traceback_remains_after_the_output_of_a_replacement(page, monitor):
    monitor.receive(
        WorkerExited("n-0", 1, "n", 7, code=1, stderr_tail="ValueError: bad batch"),
        WorkerStarted(worker="n-0", incarnation=2, node="n", pid=8),
    )
    page.click("[aria-label='output of n-0']")
    page.shows("#output pre", "first line")
    assert "ValueError: bad batch" in page.text("#output pre")
    assert "logs/n-0.log" in page.text("#output")


def test_last_node_cannot_be_drained(page, monitor):
    open_dialog(page, "#nodes [data-act=drain]", "Drain n")
    page.click("#dialog .main")
    until(lambda: monitor.published or "last node" in page.text("#dialog"), "the result")
    assert monitor.published == []


def test_confirmation_is_in_view_and_disappears(page, monitor):
    open_dialog(page, "#actions :nth-child(2)", "Scale")
    page.driver.execute_script("document.querySelector('#dialog input').value = 1")
    page.click("#dialog .main")
    page.shows("#notice", "Scaling to 1 worker.")
    assert page.driver.execute_script(IS_IN_VIEW, "#notice")
    assert monitor.published == [("first", JobScaled(workers=1))]
    until(lambda: not page.text("#notice"), "the notice to disappear", every=0.5)


def test_token_prompt_explains_a_view_token_and_a_cancellation(page, monitor):
    page.driver.execute_script("sessionStorage.clear()")
    open_dialog(page, "#actions .danger", "Stop")
    page.click("#dialog .main")
    page.shows("#dialog", "Access token required")
    url = f"{monitor.url}#token={view_token(TOKEN)}"
    page.driver.find_element(By.NAME, "token").send_keys(url, Keys.ENTER)
    page.shows("#dialog", "That token only permits viewing")
    page.click("#dialog [type=button]")
    page.shows("#notice", "Nothing was requested")


def test_unknown_job_is_named_until_it_starts(page, monitor):
    page.driver.get(f"{monitor.url}?job=later")
    page.shows("#connection", 'no job named "later"')
    monitor.start("later")
    page.shows("#state", "running")


def test_trainer_in_restart_mode_has_a_total_and_a_time_left(page, monitor):
    monitor.receive(
        JobSubmitted(run="r2", script="t.py", mode="restart"),
        AgentJoined(node="n", run="r2", host="h", pid=1, nproc=1),
        WorkerStarted(worker="n-0", incarnation=1, node="n", pid=7),
        world(1, member("n-0"), run="r2", mode="restart"),
        TrainerOutput(run="r2", node="n", directory="/out", total_steps=40),
        job="trainer",
    )
    view = monitor.views["trainer"]
    ranks = (view.status.workers["n-0"].heartbeat,)
    heartbeat = NodeHeartbeat("n", ranks=ranks, progress=NodeProgress(step=10, step_seconds=2.0))
    monitor.portal.call(view.apply_heartbeat, heartbeat, monitor.now)
    page.shows("#stats", "10 of 40")
    page.shows("#stats", "time left\n60 s")


def test_finished_job_misses_no_heartbeats(page, monitor):
    page.shows("#workers", "compute for")
    monitor.receive(JobFinished(run="r1", outcome="completed"))
    monitor.now += 28.0
    page.driver.refresh()
    page.shows("#state", "completed")
    for text in ("heartbeat", "compute for", "active"):
        assert text not in page.text("#workers, #nodes")


def test_page_from_a_stored_event_log_says_that_it_is_a_copy(page, monitor):
    assert "fixed copy" not in page.text("header")
    monitor.sources.bus = None
    page.shows("header", "fixed copy")


def test_focus_survives_updates_and_closing_the_output(page, monitor):
    page.shows("#charts", "0.5")
    chart = page.driver.find_element(By.CSS_SELECTOR, "#charts .u-over")
    page.driver.execute_script("arguments[0].scrollIntoView({block: 'center'})", chart)
    webdriver.ActionChains(page.driver).drag_and_drop_by_offset(chart, 100, 0).perform()
    page.shows("#range", "reset zoom")
    page.driver.execute_script("document.querySelector('#range button').focus()")
    monitor.receive(steps(76))
    page.shows("#stats", "77")
    assert focused(page) == "reset zoom"

    page.click("#workers [data-act=output]")
    page.driver.find_element(By.CSS_SELECTOR, "#output button").send_keys(Keys.ENTER)
    assert focused(page) == "output"


def test_page_fits_a_phone_with_large_text(page, monitor):
    alert = {"severity": "warning", "reason": "slow", "suggestion": "run `reknit drain n-0`"}
    monitor.receive(Alert(alert="straggler", subject="n-0", state="raised", number=1, **alert))
    page.shows("#alerts code", "reknit drain n-0")
    size(page.driver, 360, 800)
    buttons = page.driver.find_elements(By.CSS_SELECTOR, "#actions button, #workers button")
    assert min(button.size["height"] for button in buttons) >= 44
    page.driver.execute_script(
        "document.documentElement.style.fontSize = '32px'; document.body.style.fontSize = '30px'"
    )
    until(lambda: not page.driver.execute_script(OVERFLOWING), "the page to fit")
    assert page.driver.execute_script("return document.documentElement.scrollWidth") <= 360


def test_page_of_an_ended_job_says_so_and_has_its_last_incident(page, monitor):
    page.click("#workers [data-act=output]")
    page.shows("#output pre", "first line")
    monitor.receive(JobFinished(run="r1", outcome="failed", reason="no `<b>data</b>`"))
    monitor.stop()
    page.shows("#connection", "The job has ended")
    assert page.text("#connection code") == "reknit dashboard --job first"
    page.shows("#incidents code", "<b>data</b>")
    page.shows("#output", "has ended")


def test_drained_worker_keeps_its_row_and_the_focus(page, monitor):
    page.driver.execute_script("document.querySelector(\"[aria-label='drain n-1']\").focus()")
    monitor.receive(
        WorkerFinished(worker="n-1", incarnation=1, generation=1, step=5),
        world(1_000_001, member("n-0"), removed=("n-1",), planned=True),
    )
    page.shows("#workers", "finished")
    label = page.driver.execute_script("return document.activeElement.ariaLabel")
    assert label == "output of n-1"
    page.shows("#ring", "generation 1 after takeover 1")


def test_hidden_tab_has_the_current_state_in_its_title(page, monitor):
    page.driver.execute_script("window.requestAnimationFrame = () => 1")  # As in a hidden tab.
    monitor.receive(JobFinished(run="r1", outcome="completed"))
    until(lambda: "completed" in page.driver.title, "the title")


def test_ledger_line_names_the_steps_that_it_lacks(page, monitor):
    ranges = split(4, WORKERS)
    monitor.receive(
        JobSubmitted(run="r2", script="t.py"),
        *(registered(worker, TERMS, "r2") for worker in WORKERS),
        world(1, *map(member, WORKERS), run="r2"),
        StepsCommitted("r2", first=166, last=654, generation=1, ranges=ranges, slots=4),
        job="moved",
    )
    page.shows("#ledger", "489 steps recorded")
    assert "lacks the first 166 steps" in page.text("#ledger")


def test_axis_has_room_for_the_labels_of_a_learning_rate(page, monitor):
    for last, rate in ((5, 0.00012341), (6, 0.00012349)):
        event = replace(steps(last), first=last, metrics={"learning_rate": rate})
        monitor.receive(event)
        monitor.now += 1.0
    page.shows("#metrics", "0.0001235")
    label_width = """
    const plot = document.querySelector("#metrics [role=img]").chart.plot;
    plot.ctx.font = "12px system-ui, sans-serif";
    return [plot.ctx.measureText("0.0001235").width + 5, plot.bbox.left / devicePixelRatio];
    """
    needed, available = page.driver.execute_script(label_width)
    assert available >= needed


def test_texts_fit_a_ring_and_a_phase_that_has_just_started(page, monitor):
    heartbeat = WorkerHeartbeat("n-0", 1, generation=1, step=5, committed=5, phase="sync")
    monitor.portal.call(monitor.views["first"].apply_heartbeat, heartbeat, monitor.now)
    page.shows("#workers", "sync")
    assert "0 ms" not in page.text("#workers td:nth-child(3)")
    open_dialog(page, "#actions :nth-child(2)", "Scale")
    assert "restart" not in page.text("#dialog")
