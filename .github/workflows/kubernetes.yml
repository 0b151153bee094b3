name: kubernetes

on:
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: helm/kind-action@v1
        with:
          version: v0.34.0
          cluster_name: callboard
          config: harness/deployments/kubernetes/kind.yaml
      - name: Install cert-manager and its CSI driver
        run: |
          gh release download v1.22.0 --repo cert-manager/cert-manager --pattern cert-manager.yaml --output - |
            kubectl apply -f -
          kubectl wait --namespace cert-manager --for=condition=Available deployment --all --timeout=5m
          gh repo clone cert-manager/csi-driver "$RUNNER_TEMP/csi-driver" -- --depth 1 --branch v0.16.1
          helm install csi-driver "$RUNNER_TEMP/csi-driver/deploy/charts/csi-driver" --set image.tag=v0.16.1 \
            --namespace cert-manager --wait
        env:
          GH_TOKEN: ${{ github.token }}
      - name: Build the image
        run: |
          make setup
          .venv/bin/pip wheel --no-deps -w dist .
          docker build -f impl/deploy/Containerfile -t callboard:test .
          kind load docker-image callboard:test --name callboard
      - run: make verify ONLY=kubernetes
        env:
          CALLBOARD_KUBE_CONTEXT: kind-callboard
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: kubernetes
          include-hidden-files: true
          path: |
            .build/verify
            .build/kubernetes
