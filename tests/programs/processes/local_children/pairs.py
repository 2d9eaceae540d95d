import asyncio
S = socket
old = S.socketpair()
old[0].send(b"from home")
wait("first")
new = S.socketpair(S.AF_UNIX, S.SOCK_SEQPACKET)
new[0].send(b"one"); new[0].send(b"two"); new[0].setblocking(False)
gone = S.socketpair(); gone[0].send(b"last words"); gone[0].close()
up, down = S.socketpair()
child = os.fork()
if child == 0:
    up.close()
    while word := down.recv(100): down.send(word.upper())
    os._exit(7)
down.close()
def ask(word):
    up.send(word); return up.recv(100).decode()
print(ask(b"a"), flush=True)
async def sleep(): await asyncio.sleep(0.01)
for name in "second", "third", "fourth":
    wait(name)
    asyncio.run(sleep())
    print(ask(name.encode()), flush=True)
print(old[1].recv(100), new[1].recv(100), new[1].recv(100), gone[1].recv(100), gone[1].recv(100))
try: new[0].recv(1)
except BlockingIOError: print("would wait")
up.close()
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
