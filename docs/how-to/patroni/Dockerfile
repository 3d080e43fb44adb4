FROM postgres:15-bookworm
RUN apt-get update && apt-get install -y --no-install-recommends python3-pip \
 && pip install --no-cache-dir --break-system-packages 'patroni[consul,psycopg3]==4.1.5'
COPY --chmod=755 with-secrets create-app /usr/local/bin/
USER postgres
STOPSIGNAL SIGTERM
ENTRYPOINT ["with-secrets"]
CMD ["patroni", "/etc/patroni.yml"]
