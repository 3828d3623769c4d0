FROM orca-test/gunicorn:1
COPY webapp.py /srv/
