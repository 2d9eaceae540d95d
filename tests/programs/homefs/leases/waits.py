import os, sys, threading
for turn in range(20):
    home, guest = (f"{root}/{turn}" for root in sys.argv[1:])
    os.mkdir(home); os.statvfs(sys.argv[2])
    exists = lambda n: os.access(f"{guest}/{n}", os.F_OK)
    assert not any(exists(n) for n in range(300))
    threading.Thread(target=lambda: [open(f"{home}/{n}", "w").close() for n in [0, 1, 2, 3, "é"]]).start()
    while not exists("é"): os.access(f"{guest}/.{os.urandom(4).hex()}", os.F_OK)
    assert all(exists(n) for n in range(4)), turn
