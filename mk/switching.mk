# Tests of switching from Redis and back, with real Redis and Valkey servers.

.PHONY: test-switching

REDIS_88 := $(abspath $(TARGET_DIR)/peers/redis-8.8)

$(REDIS_88)/bin/redis-server:
	@command -v micromamba >/dev/null || { echo "micromamba is missing: install it to get Redis 8.8"; exit 1; }
	micromamba create --quiet --yes --prefix $(REDIS_88) --channel conda-forge 'redis-server=8.8.0'

test-switching: $(REDIS_88)/bin/redis-server $(VALKEY_SERVER) ## Test moving data and passwords between kvd, Redis and Valkey; installs the servers
	$(CARGO) build --locked --bins --tests
	REDIS_SERVER=$(REDIS_88)/bin/redis-server VALKEY_SERVER=$(abspath $(VALKEY_SERVER)) \
		$(CARGO) test --locked --test cli --test server -- --ignored switching::
