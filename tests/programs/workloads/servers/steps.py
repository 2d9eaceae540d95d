"""The steps at which a test looks at a program, and moves it."""
import os
import time


def wait(step: object) -> None:
    open(f"/srv/jobs/{step}", "w").close()
    while not os.path.exists(f"/srv/jobs/{step}.on"):
        time.sleep(0.01)
