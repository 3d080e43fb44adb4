services: {db: {image: "db:$TAG", volumes: ["./init:/init", "data:/data"]}}
volumes: {data: }
