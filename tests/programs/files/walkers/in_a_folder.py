import os, time
log, lines = open('log', 'a'), open('lines')
above = os.open('..', os.O_RDONLY)
open('ready', 'w').close()
for turn in range(4):
    while not os.path.exists('turn%d' % turn): time.sleep(0.02)
    found = os.getcwd(), os.stat('.').st_uid, os.fstat(log.fileno()).st_size, lines.readline(), sorted(os.listdir(above))
    log.write('%d\n' % turn); log.flush()
    print(turn, found, open('lines').read(5), os.access('log', os.W_OK), flush=True)
