wait("0"); os.makedirs("closed/inner"); os.mkdir("removed")
folders = [os.open(name, os.O_RDONLY) for name in ("closed/inner", "removed")]
os.chmod("closed", 0); os.rmdir("removed")
def child(folder):
    os.fchdir(folder); time.sleep(0.4)
    os._exit(os.stat(".").st_ino != os.fstat(folder).st_ino)
while not os.path.exists("/srv/jobs/end.on"):
    for folder in folders: os.fork() or child(folder)
    for folder in folders: assert os.wait()[1] == 0
    open("/srv/jobs/turn", "w").close()
