# A heap of many small objects that goes on being used: dictionaries of strings, lists and numbers.
def make(number):
    name = "customer %d of branch %d" % (number, numbers.randrange(500))
    amounts = [numbers.randrange(10**6) for _ in range(8)]
    return {"id": number, "name": name, "amounts": amounts, "sum": sum(amounts), "tags": {name[:12], "t%d" % (number % 97)}}


records = {}
while resident_bytes() < wanted_bytes:
    for _ in range(1000):
        records[len(records)] = make(len(records))
by_name = {}
for record in records.values():
    by_name.setdefault(record["name"][-3:], []).append(record)
print("ready", os.getpid(), flush=True)

# Half of the time it works, for half an hour at most.
until = time.time() + 1800
while not ended and time.time() < until:
    begun = time.perf_counter()
    for _ in range(200):
        record = records[numbers.randrange(len(records))]
        amount = numbers.randrange(10**6)
        record["amounts"].append(amount)
        record["sum"] += amount - record["amounts"].pop(0)
        record["name"] = "customer %d changed %d" % (record["id"], amount)
    time.sleep(time.perf_counter() - begun)

wrong = None
for number, record in records.items():
    if record["id"] != number or sum(record["amounts"]) != record["sum"] or len(record["amounts"]) != 8:
        wrong = "record %d" % number
        break
if sum(len(some) for some in by_name.values()) != len(records):
    wrong = "the index"
print("record", json.dumps({"wrong": wrong}), flush=True)
sys.exit(wrong is not None)
