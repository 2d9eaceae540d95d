#!/bin/sh
# nginx with TLS on $PORT. All its files are in $TMPDIR, which goes along with it.
cat >"$TMPDIR/nginx.conf" <<END
daemon off;
pid $TMPDIR/pid;
events {}
http {
  access_log off;
  client_body_temp_path $TMPDIR; proxy_temp_path $TMPDIR; fastcgi_temp_path $TMPDIR; uwsgi_temp_path $TMPDIR; scgi_temp_path $TMPDIR;
  server { listen $PORT ssl; ssl_certificate $PWD/both.pem; ssl_certificate_key $PWD/both.pem; return 200 "nginx\n"; }
}
END
exec /usr/sbin/nginx -e stderr -c "$TMPDIR/nginx.conf"
