# The values of resourcesPreset.
none: {}
nano: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: 150m, memory: 192Mi}}
micro: {requests: {cpu: 250m, memory: 256Mi}, limits: {cpu: 375m, memory: 384Mi}}
small: {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: 750m, memory: 768Mi}}
medium: {requests: {cpu: 500m, memory: 1Gi}, limits: {cpu: 750m, memory: 1536Mi}}
large: {requests: {cpu: 1, memory: 2Gi}, limits: {cpu: 1500m, memory: 3Gi}}
xlarge: {requests: {cpu: 1, memory: 3Gi}, limits: {cpu: 3, memory: 6Gi}}
2xlarge: {requests: {cpu: 1, memory: 3Gi}, limits: {cpu: 6, memory: 12Gi}}
