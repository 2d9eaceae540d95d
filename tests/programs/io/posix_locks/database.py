import sqlite3
base, count = sqlite3.connect("base", timeout=100, isolation_level=None), 0
base.executescript("pragma synchronous = off; create table if not exists t as select 0 as n")
if not sys.argv[1:]: base.execute("pragma journal_mode = MODE"); base.execute("select n from t").fetchall(); wait("0")
while not (count and sys.argv[1:] or os.path.exists("end.on")):
    base.execute("begin immediate")
    base.execute("update t set n = ?", [base.execute("select n from t").fetchall()[0][0] + 1])
    base.execute("commit"); count += 1; time.sleep(0.01)
print(base.execute("select n from t").fetchall()[0][0] - count)
