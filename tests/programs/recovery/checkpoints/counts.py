import os, sqlite3, sys, time
db = sqlite3.connect("db", isolation_level=None)
db.executescript(f"""pragma journal_mode={sys.argv[1]}; pragma synchronous=off; pragma cache_size=5; create table t(n, filling);
    insert into t values(0, randomblob({sys.argv[2]}))""")
def count(numbers):
    for n in numbers: db.execute("insert into t values(?, randomblob(3000))", [n])
count(range(1, 10)); open("../ready", "w").close()
while not os.path.exists("go"): time.sleep(0.02)
count(range(10, 20)); db.execute("begin"); db.execute("update t set n = n + 1, filling = randomblob(3000)")
if not os.path.exists("again"): os._exit(9)
db.execute("commit")
print(*db.execute("select count(*), sum(n) from t").fetchone(), *db.execute("pragma integrity_check").fetchone())
