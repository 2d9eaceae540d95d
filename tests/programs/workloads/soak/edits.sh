# Goes through a folder by patterns and changes it meanwhile, opens its own files again and again, and looks after each step.
set -eo pipefail
cd "$(mktemp -d -p /srv/tmp)"
look() { find . -type f -printf '%p %m %n %s\n' | sort | md5sum; cat files/* log | md5sum; }
mkdir files done; seq 20000 | split -l 100 - files/
for n in $(seq 200); do
    echo "line $n" >>log
    cd done; echo "x$((n % 7 * n))" >../last; cd ..
    test -s last; read -r word <last
    exec 3>>log; echo "$word" >&3
done; look
sed -i s/1/one/ files/[a-c]*; look
gzip -n files/[c-e]*; look
mv files/[ef]* done; look
rm files/[a-g]*; look
rm -r "$PWD"
