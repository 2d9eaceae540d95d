# Makes repositories again and again: git, tar, find and xargs, with a child or more for each line.
cd "$(mktemp -d -p /srv/tmp)" || exit 1
for round in 1 2 3 4; do
    rm -rf repository && git init -q repository && cd repository || exit 1
    for i in $(seq 12); do echo "file $i of $round" > "f$i"; done
    git add -A && git -c user.name=a -c user.email=a@b commit -qm "round $round"
    git log --format=%s
    tar --mtime=@0 --owner=0 --group=0 -cf - f* | md5sum
    find . -maxdepth 1 -name 'f*' | sort | xargs -P3 -n2 cat | sort | md5sum
    cd ..
done
