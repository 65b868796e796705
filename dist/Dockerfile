# Contains only the binaries and licences from the `make dist` archive. dist/image.sh prepares the build context.
FROM scratch
COPY bin /bin
COPY share /usr/share
COPY --chown=65532:65532 etc/kvd /etc/kvd
COPY --chown=65532:65532 var/lib/kvd /var/lib/kvd
USER 65532:65532
# The data is in /var/lib/kvd.
ENV XDG_STATE_HOME=/var/lib
VOLUME /var/lib/kvd
EXPOSE 7480 6679
# Startup time grows with the amount of data to load.
HEALTHCHECK --start-period=1h CMD ["/bin/kvd", "status"]
ENTRYPOINT ["/bin/kvd", "serve"]
