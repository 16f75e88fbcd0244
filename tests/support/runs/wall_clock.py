"""A fake wall clock for real processes, which a test can shift or freeze while they run.

Example:
    clock = WallClock(directory / "clock")
    process = subprocess.Popen([...], env=os.environ | clock.env)
    clock.ahead(600)                    # The process sees a time ten minutes in the future.
    clock.freeze(1_700_000_000)         # The process sees a constant time.

An LD_PRELOAD library overrides the C library's wall clock functions. The monotonic clock is not
affected. Linux time namespaces cannot be used, because they do not cover the wall clock.
"""

from __future__ import annotations

import shutil
import struct
import subprocess
import sys
from pathlib import Path

SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct clock_state { volatile long long offset, frozen_at; };
static struct clock_state *state;

__attribute__((constructor)) static void initialize(void) {
    const char *name = getenv("WALL_CLOCK");
    int fd = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *page = mmap(0, sizeof(struct clock_state), PROT_READ, MAP_SHARED, fd, 0);
    if (page != MAP_FAILED) state = page;
    close(fd);
}

static long long real_ns(void) {
    struct timespec at;
    syscall(SYS_clock_gettime, CLOCK_REALTIME, &at);
    return at.tv_sec * 1000000000LL + at.tv_nsec;
}

static long long fake_ns(void) {
    return state && state->frozen_at ? state->frozen_at : real_ns() + (state ? state->offset : 0);
}

int clock_gettime(clockid_t id, struct timespec *at) {
    if (id != CLOCK_REALTIME && id != CLOCK_REALTIME_COARSE)
        return syscall(SYS_clock_gettime, id, at);
    long long ns = fake_ns();
    at->tv_sec = ns / 1000000000LL;
    at->tv_nsec = ns % 1000000000LL;
    return 0;
}

int gettimeofday(struct timeval *restrict at, void *restrict zone) {
    long long ns = fake_ns();
    at->tv_sec = ns / 1000000000LL;
    at->tv_usec = ns % 1000000000LL / 1000;
    return 0;
}

time_t time(time_t *at) {
    time_t s = fake_ns() / 1000000000LL;
    if (at) *at = s;
    return s;
}

/* The kernel waits on the real clock, so convert the deadline. */
int pthread_mutex_timedlock(pthread_mutex_t *restrict mutex,
                            const struct timespec *restrict until) {
    static int (*real)(pthread_mutex_t *, const struct timespec *);
    if (!real) real = (int (*)(pthread_mutex_t *, const struct timespec *))
        dlsym(RTLD_NEXT, "pthread_mutex_timedlock");
    long long ns = until->tv_sec * 1000000000LL + until->tv_nsec - fake_ns() + real_ns();
    struct timespec at = { ns / 1000000000LL, ns % 1000000000LL };
    return real(mutex, &at);
}
"""


class NoCompiler(Exception):
    """No C compiler is installed."""


def _library(directory: Path) -> Path:
    compiler = shutil.which("cc")
    if compiler is None:
        raise NoCompiler("cc was not found on PATH")
    source, library = directory / "wall_clock.c", directory / "wall_clock.so"
    if not library.exists():
        source.write_text(SOURCE)
        subprocess.run(
            [compiler, "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True
        )
    return library


class WallClock:
    """A fake wall clock that is shared by all processes started with `env`.

    Raises:
        NoCompiler: If no C compiler is available to build the library.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._file.write_bytes(bytes(16))
        self.env = {"LD_PRELOAD": str(_library(file.parent)), "WALL_CLOCK": str(file)}

    def _write(self, offset: float, frozen_at: float) -> None:
        with self._file.open("r+b") as page:
            page.write(struct.pack("=qq", int(offset * 1e9), int(frozen_at * 1e9)))

    def ahead(self, seconds: float) -> None:
        """Set the clock to the real time plus `seconds`."""
        self._write(seconds, 0)

    def freeze(self, at: float) -> None:
        """Freeze the clock at the given Unix time."""
        self._write(0, at)

    def read(self) -> float:
        """Return the time that a new process reads from this clock."""
        shown = subprocess.run(
            [sys.executable, "-c", "import time; print(time.time())"],
            env=self.env,
            check=True,
            capture_output=True,
        )
        return float(shown.stdout)
