import os, time
say = lambda *words: print(*words, flush=True)
def cwd():
    try: return os.getcwd()
    except OSError as error: return error.strerror
for turn in range(6):
    open('/srv/jobs/at%d' % turn, 'w').close()
    while not os.path.exists('/srv/jobs/turn%d' % turn): time.sleep(0.02)
    say(turn, cwd(), os.readlink('/proc/self/cwd'), os.stat('.').st_nlink, sorted(os.listdir('..')))
    if turn == 3: os.mkdir('../x (deleted)'); os.chdir('../x (deleted)')
    if turn == 4: os.rmdir('../x (deleted)')
