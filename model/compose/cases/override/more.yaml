services: {included: {image: new}}
volumes: {data: }
