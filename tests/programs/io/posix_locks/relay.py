import fcntl
is_away = len(sys.argv) == 1
if is_away: wait("0")
for turn in range(20):
    data, baton = open("data", "a"), open(f"baton{turn}", "a")
    if is_away:
        fcntl.lockf(data, fcntl.LOCK_EX); fcntl.flock(baton, fcntl.LOCK_EX); wait(f"held{turn}")
        open("data").close()
        fcntl.flock(baton, fcntl.LOCK_UN) if turn % 2 else baton.close()
        while not os.path.exists(f"taken{turn}"): time.sleep(0.01)
    else:
        while not os.path.exists(f"held{turn}"): time.sleep(0.01)
        open(f"held{turn}.on", "w").close(); fcntl.flock(baton, fcntl.LOCK_EX)
        fcntl.lockf(data, fcntl.LOCK_EX | fcntl.LOCK_NB); data.close(); open(f"taken{turn}", "w").close()
