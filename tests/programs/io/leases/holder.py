signal.pthread_sigmask(signal.SIG_BLOCK, [40])
brought = leased("brought", told_by=40)
wait("0")
taken, closed, own = leased("taken", told_by=40), leased("closed"), leased("own")
os.close(closed)
signal.signal(signal.SIGIO, lambda *_: fcntl.fcntl(own, F_SETLEASE, F_UNLCK))
open("own", "w").write("broken by its holder")
for step in "123":
    for fd, name in (brought, "brought"), (taken, "taken"):
        assert os.pread(fd, 9, 0).decode() == open(name).read() == name
        assert [fcntl.fcntl(fd, command) for command in (F_GETLEASE, F_GETSIG)] == [F_RDLCK, 40]
    wait(step)
wait("held")
for fd, name in (brought, "brought"), (taken, "taken"):
    assert signal.sigwaitinfo([40]).si_status == fd
    assert (fcntl.fcntl(fd, F_GETLEASE), os.pread(fd, 9, 0).decode()) == (F_UNLCK, name)
    fcntl.fcntl(fd, F_SETLEASE, F_UNLCK)
wait("broken")
