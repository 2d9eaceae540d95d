# A database in memory under load: sqlite with rows, an index, and transactions that never end.
import sqlite3

database = sqlite3.connect(":memory:", isolation_level=None)
run = database.execute
run("create table account (id integer primary key, owner text, balance integer, note text)")
run("create index by_owner on account (owner)")
words = "paid by transfer from branch office to cover rent invoice of last month agreed with owner on phone see letter".split()
accounts = 0


# Some hundred letters: the file grows faster than its index, which is written to at random places.
def remark():
    return " ".join(numbers.choices(words, k=40))


while resident_bytes() < wanted_bytes:
    rows = [(None, "owner%06d" % numbers.randrange(10**6), 1000, remark()) for _ in range(2000)]
    run("begin")
    database.executemany("insert into account values (?, ?, ?, ?)", rows)
    run("commit")
    accounts += len(rows)
print("ready", os.getpid(), flush=True)

# Half of the time it works, for half an hour at most.
until = time.time() + 1800
while not ended and time.time() < until:
    begun = time.perf_counter()
    run("begin")
    for _ in range(20):
        amount = numbers.randrange(100)
        for change in (amount, -amount):
            run("update account set balance = balance + ?, note = ? where id = ?",
                (change, remark(), 1 + numbers.randrange(accounts)))
    run("commit")
    time.sleep(time.perf_counter() - begun)

wrong = None
checked = run("pragma integrity_check").fetchone()[0]
count, total = run("select count(*), sum(balance) from account").fetchone()
if checked != "ok":
    wrong = checked
elif (count, total) != (accounts, accounts * 1000):
    wrong = "%d accounts with %d in all" % (count, total)
print("record", json.dumps({"wrong": wrong}), flush=True)
sys.exit(wrong is not None)
