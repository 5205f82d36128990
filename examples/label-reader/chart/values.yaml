image: shop.example/label-reader:1
nodePort: 30082
# Reserves an NVIDIA GPU for the pod. This has never run, and the example's own program uses only the CPU.
gpu: false
