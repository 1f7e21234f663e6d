"""Runs threads one at a time, in a seeded order and with a simulated clock."""

import math
import random
import threading

TICK = 1e-3  # the shortest sleep in simulated seconds, which bounds the number of polls
MAX_SECONDS = 10  # of simulated time; threads that poll for longer are in a deadlock
MAX_SPINS = 8  # failed polls after which a thread that never sleeps loses its turn


class Deadlock(BaseException):
    """All threads that have not ended are waiting."""


class Task:
    """A thread of a rank."""

    def __init__(self, rank):
        self.rank = rank
        self.turn = threading.Lock()
        self.turn.acquire()
        self.has_ended = False
        self.spins = 0


class Scheduler:
    """Only `current` runs. The clock `now` advances only while no task can run.

    `on_switch(old, new)` is called with two ranks before a task of the second one runs.
    """

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.now = 0.0
        self.current = Task(None)
        self.errors = []
        self.on_switch = lambda old, new: None
        self._waiting = {}  # the condition and the deadline of each task
        self._threads = []

    def spawn(self, rank, function):
        def run():
            task.turn.acquire()
            try:
                function()
            except BaseException as error:
                self.errors.append(error)
            task.has_ended = True
            self._pass_turn()

        task = Task(rank)
        self._waiting[task] = bool, self.now
        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        self._threads.append(thread)
        return task

    def run(self):
        """Return when all tasks have ended, including those that they spawn."""
        self._pass_turn()
        for thread in self._threads:
            thread.join()
        self.on_switch(self.current.rank, None)

    def wait(self, is_ready, seconds=math.inf):
        """Let other tasks run until a condition holds or a time has passed."""
        if is_ready():
            return
        task, deadline = self.current, self.now + seconds
        self._waiting[task] = is_ready, deadline
        self._pass_turn()
        task.turn.acquire()
        if seconds:
            task.spins = 0
        if not (is_ready() or deadline <= self.now <= MAX_SECONDS):
            raise Deadlock

    def sleep(self, seconds):
        """With 0 seconds, only let another task run first."""
        self.wait(bool, seconds and max(seconds, TICK))

    def poll(self, has_succeeded):
        self.current.spins += not has_succeeded
        if self.current.spins >= MAX_SPINS:
            self.sleep(TICK)
        return has_succeeded

    def _list_ready(self):
        return [task for task, (holds, end) in self._waiting.items() if end <= self.now or holds()]

    def _pass_turn(self):
        if not self._waiting:
            return
        ready = self._list_ready()
        if not ready and (first := min(end for _, end in self._waiting.values())) < math.inf:
            self.now = first + len(self.errors)  # after an error, waits soon become a deadlock
            ready = self._list_ready()
        task = self.rng.choice(ready or list(self._waiting))
        del self._waiting[task]
        self.on_switch(self.current.rank, task.rank)
        self.current = task
        task.turn.release()
