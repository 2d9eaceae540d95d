# Makes groups and sessions whose leaders end, and checks that their members stay in them. It is run by `steps.rs`.
# `STEPS` has the words for each stop of the tour: make, rest, check or end.
import itertools, signal

STATUS = 7
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])


def tell(who, name):
    with open(name, "a") as file:
        file.write(f"{who} {os.getpgrp()} {os.getsid(0)} {who == 'child' or os.getppid() == 1}\n")


def member(name):
    """Tells that it is an orphan, where it is and where a new child is, whenever its group gets a signal."""
    for stream in range(3):
        os.close(stream)
    tell(os.getpid(), name)
    while signal.sigwait([signal.SIGUSR1]):
        if os.fork() == 0:
            tell("child", name)
            os._exit(0)
        os.wait()
        tell(os.getpid(), name)


def heard(name, count):
    for _ in range(1000):
        lines = open(name).read().splitlines() if os.path.exists(name) else []
        if len(lines) >= count:
            os.unlink(name)
            break
        time.sleep(0.01)
    return sorted(lines)


class Case:
    """An old leader has a deputy before it leads. The members are orphans."""

    def __init__(self, kind, age, fate):
        self.name, self.fate, self.leader = f"{kind}-{age}-{fate}", fate, os.fork()
        if self.leader == 0:
            time.sleep(2.5 if age == "old" else 0)
            os.setsid() if kind == "session" else os.setpgid(0, 0)
            if fate == "lives" and os.fork():
                os.wait()
                signal.sigwait([signal.SIGUSR2])
                os._exit(STATUS)
            for _ in range(2):
                os.fork() or member(self.name)
            os._exit(STATUS)
        self.place = self.leader, self.leader if kind == "session" else os.getsid(0)

    def make(self):
        if self.fate != "lives":
            os.waitid(os.P_PID, self.leader, os.WEXITED | os.WNOWAIT * (self.fate == "zombie"))
        self.members = [int(line.split()[0]) for line in heard(self.name, 2)]
        return self

    def check(self):
        os.killpg(self.leader, signal.SIGUSR1)
        wanted = sorted("%s %d %d True" % (who, *self.place) for who in self.members + ["child"] * 2)
        assert (told := heard(self.name, 4)) == wanted, f"{self.name}: {told} instead of {wanted}"
        seen = {(os.getpgid(pid), os.getsid(pid)) for pid in self.members}
        assert seen == {self.place}, f"{self.name}: seen in {seen} instead of {self.place}"

    def end(self):
        os.killpg(self.leader, signal.SIGUSR2)
        for pid in self.members:
            os.kill(pid, signal.SIGKILL)
        assert self.fate == "gone" or os.waitpid(self.leader, 0)[1] == STATUS << 8, self.name


def make(age):
    kinds = itertools.product(["group", "session"], [age], ["gone", "zombie", "lives"])
    return [case.make() for case in list(itertools.starmap(Case, kinds))]


for stop, steps in enumerate(STEPS):
    wait(str(stop))
    for step in steps.split():
        if step == "make":
            cases = make("old") + make("young")
        elif step == "rest":
            time.sleep(2.5)
        else:
            for case in cases:
                getattr(case, step)()
print("right")
