FROM orca-test/busybox:1
COPY index.html /srv/www/
RUN --mount=type=secret,id=licence echo "using $(cat /run/secrets/licence)" \
    && sha256sum </run/secrets/licence >/srv/www/licence.txt
CMD ["httpd", "-f", "-h", "/srv/www"]
