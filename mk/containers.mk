# Tests of the Helm chart and the Compose file. They install their programs from conda-forge.

.PHONY: check-chart test-chart test-compose

HELM := $(abspath $(TARGET_DIR)/peers/helm)
KUBERNETES := $(abspath $(TARGET_DIR)/peers/kubernetes)
CHART := dist/helm/kvd

install-from-conda = @command -v micromamba >/dev/null || { echo "micromamba is missing: install it"; exit 1; }; \
	micromamba create --quiet --yes --prefix $1 --channel conda-forge $2

$(HELM)/bin/helm:
	$(call install-from-conda,$(HELM),kubernetes-helm docker-compose)

$(KUBERNETES)/bin/kube-apiserver:
	$(call install-from-conda,$(KUBERNETES),kubernetes-server kubernetes-client kubernetes-helm etcd)

CHART_VALUES := mode=standalone,auth.enabled=false,sentinel.enabled=true \
	mode=cluster,tls.secretName=tls,monitoring.podMonitor=true,sentinel.enabled=true,sentinel.auth=true \
	mode=partitioned,zones=true,replicas=5,auth.existingSecret=own,settings.history.versions=3

check-chart: has-python3 $(HELM)/bin/helm ## Lint the Helm chart in each mode, check what it renders, and validate the Compose file
	@set -ex; for values in $(CHART_VALUES); do \
		$(HELM)/bin/helm lint --quiet --strict $(CHART) --set $$values; \
		$(HELM)/bin/helm template kvd $(CHART) --set $$values --set-file monitoring.rules=dist/monitoring/alerts.yml >/dev/null; \
	done
	python3 -B dist/tests/test_manifests.py --tools $(HELM)/bin
	grep -qx 'appVersion: $(VERSION)' $(CHART)/Chart.yaml
	$(HELM)/bin/docker-compose --file dist/compose.yaml config --quiet

test-chart: has-ip has-openssl $(KUBERNETES)/bin/kube-apiserver $(if $(BIN_DIR),,build) ## Run the chart against the Kubernetes API server under load, or ONLY=standalone, cluster or partitioned; needs root
	python3 -B dist/tests/test_chart.py $(bin-dir-option) --tools $(KUBERNETES)/bin --work $(TARGET_DIR)/test-chart $(addprefix --only=,$(ONLY))

test-compose: has-ip $(HELM)/bin/helm $(if $(BIN_DIR),,build) ## Run the services of the Compose file under load, with and without partitions; needs root
	@set -ex; for partitions in 0 4; do \
		python3 -B dist/tests/test_compose.py $(bin-dir-option) --tools $(HELM)/bin --work $(TARGET_DIR)/test-compose --partitions $$partitions; \
	done
