# A Prometheus configuration for one Tenure cluster. Paths are relative to this file.
# Create the token and the CA file on a host that runs a node:
#
#   tenure token prometheus --read-only > tenure.token
#   tenure token --ca > tenure.pem
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: tenure
    scheme: https
    authorization:
      # The token expires after 365 days. Prometheus reads this file for every scrape, so you can replace the token
      # without a restart.
      credentials_file: tenure.token
    tls_config:
      # If the nodes use --tls-cert, give that certificate's CA and one of its names instead.
      ca_file: tenure.pem
      # Every node's certificate has this name, so the targets can be any addresses, including those of pods.
      server_name: api.tenure
    static_configs:
      # List every node, including workers. Do not scrape through a load balancer: each node has its own counters.
      - targets: ["node1.example.com:7070", "node2.example.com:7070", "node3.example.com:7070"]
