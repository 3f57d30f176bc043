# Stand-ins for the official images, made from Debian's and conda-forge's packages. Each stage replaces one image.
FROM localhost/bookworm AS python
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
# Each module is compiled when it is first imported, once for all containers, instead of in every build.
ENV PIP_COMPILE=0
COPY python-3.15 /opt/python
COPY sitecustomize.py /opt/python/lib/python3.15/
RUN /opt/python/bin/python3 -m venv /venv && mv /venv /opt/empty-venv
COPY --chmod=755 python /usr/local/bin/

FROM localhost/bookworm AS redis
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin
COPY --chmod=755 docker-entrypoint.sh /usr/local/bin/
WORKDIR /data
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["redis-server"]

FROM localhost/trixie AS postgres
ENV PATH=/usr/local/bin:/usr/lib/postgresql/17/bin:/usr/bin LANG=C.UTF-8 PGDATA=/var/lib/postgresql/data
COPY --chmod=755 docker-entrypoint.sh /usr/local/bin/
STOPSIGNAL SIGINT
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["postgres"]

FROM localhost/trixie AS rabbitmq
ENV PATH=/usr/local/bin:/usr/lib/rabbitmq/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 HOME=/var/lib/rabbitmq RABBITMQ_LOGS=-
COPY --chmod=755 docker-entrypoint.sh /usr/local/bin/
RUN install -d -o rabbitmq /etc/rabbitmq /var/lib/rabbitmq /var/log/rabbitmq \
 && echo '[rabbitmq_management].' > /etc/rabbitmq/enabled_plugins
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["rabbitmq-server"]

# Debian has no MongoDB. The programs are in the directory of packages, which every container mounts.
FROM localhost/bookworm AS mongo
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/var/cache/packages/mongodb/bin
COPY --chmod=755 docker-entrypoint.sh /usr/local/bin/
RUN useradd --system --user-group mongodb
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["mongod"]
