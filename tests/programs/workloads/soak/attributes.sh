# Changes the rights, owners and times of a tree again and again, writes older copies over it, and looks after each step.
set -e
cd "$(mktemp -d -p /srv/tmp)"
look() { find tree -type f -printf '%p %m %U:%G %n %s %T@\n' | sort | md5sum; cat tree/*/* | md5sum; }
for folder in 1 2 3; do mkdir -p tree/$folder; seq $((folder * 1000)) | split -l $((folder * 40)) - tree/$folder/; done
find tree -exec touch -d @1 {} +
cp -a tree older; tar cf older.tar tree
for round in 1 2; do
    chmod -R go-r tree; look
    chown -R $round:7 tree; look
    chmod -R u+x tree; chown -R 0:0 tree; touch -d @$((round + 1)) tree/*/*; look
    cp -a older/. tree; look
    cp -al tree second; chmod -R 640 second/1; look; rm -r second
    install -p -m 711 -t tree/3 older/2/*; look
    tar xf older.tar; look
done
rm -r "$PWD"
