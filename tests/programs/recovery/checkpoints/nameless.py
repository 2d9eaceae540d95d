import os, tempfile, time
def until(name):
    while not os.path.exists(name): time.sleep(0.02)
until("go")
files = [tempfile.TemporaryFile(dir=".", buffering=0), open("gone", "w+b", buffering=0)]
os.remove("gone")
for file in files: file.write(b"old " * 1100)
open("made", "w").close(); until("end")
for file in files: file.write(b"new"); file.seek(4396); print(file.read().decode(), flush=True)
open("changed", "w").close(); until("exit")
