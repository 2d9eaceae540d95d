"""Makes short-lived families whose processes begin groups and sessions at random, until the file `end` exists.

Each process knows where it has to be, and says so if the kernel tells it something else.
"""
import os, random, time, traceback

STATUS = 5


def check(place):
    while True:
        try:
            found = os.getpgid(0), os.getsid(0)
        except InterruptedError:
            continue
        assert found == place, f"process {os.getpid()} is in {found} instead of {place}"
        return


def perhaps_rest(place):
    # Some live long enough to get a deputy.
    for _ in range(random.choice([0] * 20 + [*range(19), 120])):
        time.sleep(0.01)
        check(place)


def live(place, depth):
    perhaps_rest(place)
    turn = random.randrange(4)
    if turn == 0:
        os.setsid()
        place = os.getpid(), os.getpid()
    elif turn == 1:
        os.setpgid(0, 0)
        place = os.getpid(), place[1]
    children = [bear(place, depth - 1) for _ in range(random.randint(1, 2) if depth else 0)]
    perhaps_rest(place)
    for child in children * random.randrange(2):
        assert os.waitpid(child, 0)[1] == STATUS << 8
    check(place)


def bear(place, depth):
    if child := os.fork():
        return child
    try:
        live(place, depth)
    except Exception:
        traceback.print_exc()
    os._exit(STATUS)


while not os.path.exists("end"):
    child = bear((os.getpgid(0), os.getsid(0)), 2)
    time.sleep(0.1)
    os.waitpid(child, 0)
