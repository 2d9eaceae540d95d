import os, random, sys, time
children = [os.fork() or (os.read(os.pipe()[0], 1), os._exit(0)) for _ in range(2)]
while not os.path.exists('/srv/jobs/' + sys.argv[1]):
    time.sleep(random.random() / 20)
    if sys.argv[1] == 'walks':
        place = random.choice(['/srv', '/srv/jobs'])
        os.chdir(place)
        time.sleep(0.02)
        assert os.getcwd() == place
    else:
        assert os.waitpid(os.fork() or (time.sleep(0.02), os._exit(3)), 0)[1] == 3 << 8
for child in children: os.kill(child, 9)
print('right')
