import os
os.makedirs('t/a/b', exist_ok=True)
folders = [(os.open(path, os.O_RDONLY), up) for path, up in [('t/a', '../..'), ('t/a/b', '../../..')]]
here, rounds = os.getcwd(), 0
while not os.path.exists('stop'):
    for folder, up in folders:
        os.fchdir(folder)
        os.chdir(up)
        if os.getcwd() != here:
            print('round', rounds, 'was in', os.getcwd(), flush=True)
            os.chdir(here)
    rounds += 1
