for links in "", "ln task other;":
    at_home(f"rm -f done; : >task; {links} sleep 0.02"); os.stat("task"); os.stat("task")
    signal = "pkill -f '[s]hepherd home' --signal"
    print(f"sleep 0.1; {signal} STOP; mv task done 2>&-; lost=$?; sleep 1; {signal} CONT; echo $lost", flush=True)
    time.sleep(0.5)
    try: os.rename("task", "done"); has_won = True
    except FileNotFoundError: has_won = False
    assert has_won != (input() == "0"), links
os.rename("done", "other")
assert os.path.samefile("done", "other")
